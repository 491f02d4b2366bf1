"""The story: a browser tour of the shop's architectures, each of which really runs."""
