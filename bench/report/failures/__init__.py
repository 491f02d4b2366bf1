"""Words a run's findings on faults and on failed operations."""
