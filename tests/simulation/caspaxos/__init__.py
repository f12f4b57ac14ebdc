"""A deterministic simulation of the register alone: its proposers and acceptors under lost messages and voter set changes."""
