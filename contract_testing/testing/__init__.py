"""The pytest plugin: in-process dev chains, and networks of real validators."""
