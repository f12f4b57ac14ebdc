"""Handlers process each session's messages one at a time and in order, with durable state (docs/handlers.md).

``calls`` is the handler API, ``commits`` the stored records, and ``dispatcher`` the scheduling rules, with its inputs and
outputs in ``effects``. ``states`` and ``steps`` serialize. ``worker`` executes the effects, helped by ``running``
(async calls), ``recovery`` (repeated crashes) and ``notices`` (warnings). ``operating`` has the operator commands. All I/O goes
through ``access``. ``classes`` builds durable actors on handlers. Programs use `trilogue.cluster.App`.
"""
