"""The SessionActor's interface to a partition's replicated log.

``replicated_log`` is the entry point. ``store_links`` holds the connections to the stores, ``store_requests`` sends the
writer's requests, ``store_links`` merges responses, and ``register_client`` reads and updates the register.
"""
