"""The stored form of a call to an actor: its message, its schedule and its outcome."""
