"""Tests of workloads that users write."""
