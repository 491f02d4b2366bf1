"""The block explorer: a static web page served by the node.

The node finds it through the entry point group `chandlery.pages`, like any other page.
It uses only the node that serves it, over JSON-RPC and WebSocket. Calls and events are
decoded with the interfaces that packages publish (`node.rpc.pages`).
"""

from pathlib import Path


def directory() -> Path:
    """Return the folder that contains index.html and static/."""
    return Path(__file__).resolve().parent / "pages"
