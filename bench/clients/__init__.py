"""Clients for both backends, the web API and JSON-RPC, behind one interface."""
