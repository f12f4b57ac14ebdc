"""Runs one call of a handler.

``handler_call`` runs the handler on its events, and builds each result for the dispatcher. ``call_tasks`` supervises the calls
that can suspend, and ``step_work`` calls the functions of their steps.
"""
