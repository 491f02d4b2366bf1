"""Tests of the check of an application."""
