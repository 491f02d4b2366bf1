"""Measures latency, and judges it against the SLO."""
