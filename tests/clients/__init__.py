"""Tests of unmodified third-party clients against the dev chain and validators."""
