"""Generates the pages in docs/reference from the code.

    python -m tools.reference

Every description is a help text or a docstring next to the thing that it describes, so
edit it there; those of figures.json are in figures.toml. The modules here only arrange
the descriptions. `make check` fails if a page is stale or a description is missing.
"""
