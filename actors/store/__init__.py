"""A store: one copy of the data, served by its own process. Begin with ``actor``, which writes, and ``reader``, which reads."""
