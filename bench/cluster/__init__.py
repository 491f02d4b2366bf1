"""Runs a benchmark's targets and load generators on the hosts of a Dask cluster."""
