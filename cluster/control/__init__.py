"""The control plane: the Supervisor and its parts. ``assignment`` and ``growth`` are pure; the other modules do the I/O."""
