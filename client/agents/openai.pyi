from trilogue.durable.agents.openai import TrilogueSession, run_agent, with_context

__all__ = ["TrilogueSession", "run_agent", "with_context"]
