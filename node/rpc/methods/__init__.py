"""The JSON-RPC methods, grouped by subject. Each class has a `method_table` method that
returns its handlers by method name.
"""
