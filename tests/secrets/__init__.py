"""Tests that plant secrets in every command's inputs and search its outputs
for them.
"""
