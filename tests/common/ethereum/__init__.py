"""Tests of the Ethereum primitives that the node and its clients share."""
