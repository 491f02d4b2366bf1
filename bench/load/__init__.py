"""The load generator: it starts each operation on time, and records how it ended.

It follows a schedule from `workload`, or runs a closed loop, in one process or several.
It knows neither what an operation does nor which faults strike.
"""
