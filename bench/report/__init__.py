"""The benchmark report: a self-contained web page, built from a run's results."""
