from trilogue.durable.agents.langgraph import TrilogueSaver

__all__ = ["TrilogueSaver"]
