"""Tests of the repair of stored data."""
