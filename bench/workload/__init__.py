"""The workload: scenario files, and the schedule of sessions generated from them."""
