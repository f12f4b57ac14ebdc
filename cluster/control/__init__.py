"""The control plane: the Supervisor and its parts.

The `ClusterRecord` is the desired state. Suppose that `up` asks for another store. ``reconfiguration`` builds the new record,
and ``ray_deployment`` writes it on each machine. Among differing copies, the one with the most changes is valid.
``coordinator`` then creates the missing actor and tells the SessionActors, and ``balance`` moves replicas to it.

``assignment`` gives partitions to SessionActors, ``divider`` adds partitions, and ``register_keeper`` replaces voters.
"""
