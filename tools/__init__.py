"""Developer tools that are not installed with chandlery. `make help` lists them."""
