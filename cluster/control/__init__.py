"""The control plane: the Supervisor and its parts. ``assignment`` and ``reconfiguration`` are pure; the other modules do the I/O.

The `ClusterRecord` is the desired state. A command or ``reconfiguration`` asks for a change, ``reconfiguration`` builds the new
record, and ``ray_deployment`` writes it on each machine. Among differing copies, the one with the most changes is valid.
``watcher`` then creates the missing actors, and ``coordinator`` notifies the SessionActors.

``balance`` moves replicas as the pure ``balance`` and ``balance`` direct. ``divider`` adds partitions,
``register_keeper`` replaces voters, and ``state`` decides which Supervisor leads.
"""
