"""Handlers process each session's messages one at a time and in order, with durable state (docs/handlers.md).

The pure modules are ``commits`` (stored records), ``dispatcher`` (scheduling rules), ``effects`` (its inputs and outputs),
``calls`` (the handler API), ``states``, ``attempt`` and ``values`` (serialization), ``retries`` and ``patterns``. ``worker``
executes the effects, helped by ``running`` (async calls), ``recovery`` (repeated crashes) and ``notices`` (warnings).
``operating`` has the operator commands. All I/O goes through ``access``. Programs use `trilogue.cluster.App`.
"""
