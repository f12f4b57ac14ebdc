"""The simulation of calls to durable actors. It adds an actor class and its callers to the simulation in ``handled``."""
