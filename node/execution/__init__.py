"""Block execution: the `Executor` interface, a reference implementation in Python and a
fast implementation in Rust.
"""
