"""Checks whether a user's application is safe on several servers."""
