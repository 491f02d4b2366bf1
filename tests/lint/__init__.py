"""Checks of the Rust and JavaScript sources, which `make check` runs."""
