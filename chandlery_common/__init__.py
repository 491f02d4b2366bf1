"""Code shared by all packages: file and argument parsing, Ethereum primitives and
process supervision.

Every package may import this one, and it imports none of them.
"""
