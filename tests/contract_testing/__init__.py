"""Tests of the compilers, the dev chain and the pytest plugin."""
