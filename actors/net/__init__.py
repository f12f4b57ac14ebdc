"""Authenticated connections between processes: framing, handshake, TLS and tokens."""
