"""Runs handlers and durable actors, so that each call counts once through any failure. Programs use this through `App`."""
