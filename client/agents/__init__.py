"""The public names of ``durable.agents``."""
