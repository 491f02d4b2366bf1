"""Tests of a first run: interruptions, company certificates and other platforms."""
