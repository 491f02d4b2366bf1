"""A node's persistent storage: its blocks, the record of what it has signed, its key
and its directory.
"""
