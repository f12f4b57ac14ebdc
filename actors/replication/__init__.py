"""The SessionActor's interface to a partition's replicated log. ``replicated_log`` is the entry point."""
