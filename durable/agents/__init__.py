"""Adapters for agents: durable runs and a session (``openai``), and a saver (``langgraph``). They need the extra ``agents``."""
