"""Runs the shop on centralized architectures, from a single server to a CDN.

Each architecture is a deployment topology. The code and the commands call a topology a
"rung".
"""
