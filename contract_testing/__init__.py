"""Tools for testing contracts: compilers, the dev chain and the pytest plugin."""
