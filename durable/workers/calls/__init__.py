"""Runs one call of a handler.

``handler_call`` runs the handler on its events. It builds on ``call_services``, which sizes the next commit and serves the
replay. ``call_tasks`` runs the calls that can wait, and ``step_work`` their steps.
"""
