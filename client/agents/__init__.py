"""Memory for agents: ``openai.TrilogueSession`` and ``langgraph.TrilogueSaver``. They need the extra ``agents``."""
