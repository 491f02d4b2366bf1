"""Runs the trials of a comparison: load, faults and audit, from start to finish."""
