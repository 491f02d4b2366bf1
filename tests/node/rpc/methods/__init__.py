"""Tests of the JSON-RPC methods, grouped by subject."""
