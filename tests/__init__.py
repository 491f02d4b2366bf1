"""The test suite, which mirrors the source: a directory per package, a file
per module.
"""
