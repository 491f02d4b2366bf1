"""Transaction gossip, block sync and node records, as state machines without I/O."""
