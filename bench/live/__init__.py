"""The live page, which shows a benchmark run in a browser while it is in progress."""
