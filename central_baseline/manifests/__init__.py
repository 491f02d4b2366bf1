"""Generates Docker Compose files and Kubernetes manifests for a topology."""
