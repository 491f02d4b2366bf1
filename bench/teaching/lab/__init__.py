"""Lessons for a class: each breaks the shop and explains what happens."""
