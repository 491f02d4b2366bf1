"""Tests of bench/cluster."""
