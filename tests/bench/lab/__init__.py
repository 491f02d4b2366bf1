"""Tests of bench/teaching/lab."""
