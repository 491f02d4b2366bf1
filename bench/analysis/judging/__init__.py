"""Decides which trials are valid, the run's verdict, and what to recommend."""
