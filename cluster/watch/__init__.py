"""Seeing inside a running system: metrics, a dashboard and alerts, `top`, `doctor` and `logs`."""
