"""Runs one call of a handler.

``handler_call`` runs the handler on its events. It builds on ``call_services``, which serves the replay, and on
``commit_draft``, which sizes the next commit. ``call_tasks`` runs the calls that can wait, and ``step_work`` their steps.
"""
