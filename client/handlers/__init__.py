"""Handlers: each session's messages, one at a time and in order, with a state that is never lost (docs/handlers.md).

Pure: ``commits`` has what a group keeps in the log, ``dispatcher`` the rules, ``effects`` their inputs and outputs, ``calls``
what a handler may do, ``states`` and ``steps`` what it stores, ``values`` how, ``retries`` what happens when it fails,
and ``patterns`` which handler hides another.
``worker`` carries the rules out, with ``running`` (calls in tasks), ``recovery`` (repeated deaths) and
``notices`` (warnings). ``operating`` is what people do to a group. All reach the system through ``access``.
Programs use `trilogue.cluster.App`.
"""
