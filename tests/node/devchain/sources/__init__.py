"""Tests of node.devchain.sources."""
