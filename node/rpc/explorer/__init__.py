"""The block explorer: a static web page served by the node.

The node discovers the page through the entry point group `chandlery.pages`. The page
talks only to the node that serves it, by JSON-RPC over HTTP and WebSocket. It decodes
calls and events with the contract ABIs that installed packages publish (see
`node.rpc.pages`).
"""

from pathlib import Path


def directory() -> Path:
    """Return the folder that contains index.html and static/."""
    return Path(__file__).resolve().parent / "pages"
