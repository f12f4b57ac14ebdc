"""Starts and stops Ray, a system and its handler workers.

For workers, ``worker_homes`` chooses the Ray cluster, ``shipping`` packs their code into an actor class that Ray keeps for
restarts, and ``deploys`` replaces the previous ones. ``holds`` keeps a job from stopping what another still uses.

``node`` and ``head_guards`` let a system outlive Ray's head, and ``moving`` takes it to another Ray. Look-ups and kills have
a deadline (``connection.ray_calls``). Creating an actor or a task has none, but follows such a look-up.
"""
