"""Finds and repairs damaged data, and writes and restores snapshots."""
