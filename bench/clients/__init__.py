"""Benchmark clients for the centralized shop (HTTP) and the chain (JSON-RPC)."""
