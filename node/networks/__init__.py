"""Creates, supervises and repairs local networks, and writes deployment manifests."""
