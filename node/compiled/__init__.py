"""The node's own Python, compiled to machine code: an option, as the native executor
is."""
