"""Tests of the storefront in a real browser, on both backends."""
