"""Maps bytecode positions to source lines."""
