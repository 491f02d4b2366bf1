"""The API for workload files: their base classes and users, and how they are loaded.

It turns a user's Python class into operations that `load` can call. Those operations
reach the target through `clients`.
"""
