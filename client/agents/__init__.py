"""Memory for agents: ``openai.TrilogueSession`` and ``langgraph.TrilogueSaver``. They need ``trilogue[agents]``."""
