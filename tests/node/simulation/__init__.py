"""Tests that the simulator detects injected bugs and reports none in correct runs."""
