"""Continuous backups of a shop, and their restore to any moment."""
