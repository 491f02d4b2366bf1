"""Tests that no input can crash the process through any of the node's parsers."""
