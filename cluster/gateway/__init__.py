"""Serves sessions over HTTP with the Durable Streams protocol (docs/http.md), and a chat page. Needs the `http` extra."""

from trilogue.cluster.gateway.routing import Gateway

__all__ = ["Gateway"]
