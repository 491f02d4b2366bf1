"""Measures peak and sustained throughput, and how they scale."""
