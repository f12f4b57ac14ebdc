"""Handlers: each session's messages, one at a time and in order, with a state that is never lost (docs/handlers.md).

``commits`` has what a group keeps in the log, ``dispatcher`` the rules, ``calls`` what a handler may do. All three are pure.
``worker`` carries the rules out, ``operating`` is what people do to a group, and both reach the system through ``access``.
Programs use `trilogue.cluster.App`.
"""
