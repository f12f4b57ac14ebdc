"""What an author writes against: durable actor classes and handlers (docs/guides/actors/).

``context`` is the API that a method or handler sees, and ``replay`` records its side effects. ``actor_classes`` makes a class a
handler of its ``group``; ``method_runner`` then turns events into method calls, and ``scheduled_calls`` keeps its timers.
Programs use all this through `trilogue.cluster.App`.
"""
