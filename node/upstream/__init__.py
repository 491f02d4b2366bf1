"""Reads another chain over JSON-RPC, for the gateway and for forked dev chains."""
