"""Computes the resources that an order uses, and their price."""
