"""The public path of ``durable.agents.langgraph``. Type checkers need a file for it."""

from trilogue.former_paths import forward

forward(__name__)
