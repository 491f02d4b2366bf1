"""The storefront: one static web page for both backends, with no build step.

A server serves `pages/index.html` at some URL path, and `pages/static/` below that
path. The server also generates `static/config.json`, which tells the page whether the
backend is PostgreSQL or a blockchain.

Servers find the `pages` folder through the entry point group `chandlery.pages`, so they
need not import this package.
"""

from pathlib import Path


def directory() -> Path:
    """Return the folder that contains the storefront's index.html and static/."""
    return Path(__file__).resolve().parent / "pages"
