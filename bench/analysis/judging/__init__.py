"""Decides which trials are valid, the run's verdict, and which setup to choose."""
