"""Adapters for agents: durable runs and a session (``openai``), and a saver (``langgraph``). Each needs an extra."""
