"""Handlers process each session's messages one at a time and in order, with durable state (docs/handlers.md).

``calls`` is the handler API, and ``commits`` defines the stored records. ``dispatcher`` has the scheduling rules, and
``effects`` defines its inputs and outputs. ``states`` and ``steps`` serialize states and step results. ``worker`` executes the
effects, helped by ``running`` (async calls), ``recovery`` (repeated crashes) and ``notices`` (warnings). ``operating`` has the
operator commands. All I/O goes through ``access``. ``classes`` builds durable actors on handlers. Programs use
`trilogue.cluster.App`.
"""
