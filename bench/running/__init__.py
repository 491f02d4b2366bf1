"""Conducts a whole run: it starts targets, and orders the trials and the load sweep.

In each trial, it starts `load`, injects faults, audits the data and stores the samples.
"""
