"""The public names of ``durable.agents.openai``."""

from trilogue.durable.agents.openai import TrilogueSession, run_agent, with_context

__all__ = ["TrilogueSession", "run_agent", "with_context"]
