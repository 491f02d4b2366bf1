"""Tests of bench/capacity."""
