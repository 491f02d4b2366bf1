"""Runs a workload's code: its base classes, its users, and the loading of its file."""
