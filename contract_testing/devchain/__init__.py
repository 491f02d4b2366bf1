"""A development chain in one process: instant mining, and anvil's cheat methods."""
