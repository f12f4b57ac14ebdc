"""`trilogue bench peers`: runs the same verified workloads on trilogue and on other installed log systems.

``peer`` defines what a system provides. Each system has one file with its servers and its client. ``comparison`` runs the
systems, and ``output`` presents the results. Client libraries are optional, so they are imported only where they are used.
"""
