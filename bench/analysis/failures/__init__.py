"""Measures what each fault did: downtime, recovery and lost data."""
