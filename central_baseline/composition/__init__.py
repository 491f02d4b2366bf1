"""Turns a topology's definition into servers and the connections between them."""
