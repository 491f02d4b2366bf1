"""Tests of contract_testing.sources."""
