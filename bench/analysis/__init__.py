"""Pure functions that compute results and verdicts from a run's raw samples."""
