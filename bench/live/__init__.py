"""The live page, which shows a run in a browser while it is in progress."""
