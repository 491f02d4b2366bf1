"""Compares what clients were told with what a target has stored."""
