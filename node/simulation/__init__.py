"""Deterministic simulation of whole networks in virtual time, with seeded faults."""
