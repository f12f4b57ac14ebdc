"""Runs a gateway: its HTTP server, its TLS, and its process or Ray actor."""
