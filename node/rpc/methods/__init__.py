"""The JSON-RPC methods, grouped by subject. Each class has a `table` method that
returns its handlers by method name.
"""
