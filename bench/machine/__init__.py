"""Describes the machine that a benchmark runs on, and leaves it as it was found."""
