"""Actors that grow, their callers, and a checker that replays the calls on a plain list and dict."""
