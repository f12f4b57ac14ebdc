"""The Supervisor and its state machines."""
