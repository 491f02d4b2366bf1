"""Starts and describes targets: centralized topologies, chains and remote servers."""
