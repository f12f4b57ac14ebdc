"""The command `trilogue`. ``commands`` parses and prints, ``operations`` has the logic, and ``main`` is the entry point."""
