"""Optional compilation of the node's Python modules to machine code with mypyc."""
