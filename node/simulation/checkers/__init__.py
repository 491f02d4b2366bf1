"""Checkers that verify a simulation's recorded history, one for each property."""
