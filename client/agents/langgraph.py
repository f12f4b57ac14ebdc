"""The public names of ``durable.agents.langgraph``."""

from trilogue.durable.agents.langgraph import TrilogueSaver

__all__ = ["TrilogueSaver"]
