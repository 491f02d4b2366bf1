"""Decides whether two figures differ, within a run or against a baseline."""
