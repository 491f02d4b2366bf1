"""Gives every server of a load sweep the same amount of CPU."""
