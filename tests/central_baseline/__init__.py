"""Tests of the centralized topologies."""
