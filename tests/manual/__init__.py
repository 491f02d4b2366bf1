"""Tests that run the examples of the manual, as they stand on its pages."""
