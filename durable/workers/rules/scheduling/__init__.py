"""Decides which of a worker's calls runs next. Pure. Its promises:

1. What waits holds nothing that other work needs.
2. Methods, clients and calling actors take turns, so a small job passes a large one.
3. Memory stays bounded. A bound holds back only the party that has reached it, and the status reports that.

``parties`` says whose work a call is. The ``scheduler`` lets sessions begin from the ``backlog``, and its ``pools`` give slots
and threads to their calls. Permits and named limits, which all workers share, are granted in the order of the same paths.
"""
