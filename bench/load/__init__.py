"""The load generator: scheduled sessions, timeouts, retries and lag measurement."""
