"""Starts and stops Ray, a system and its handler workers."""
