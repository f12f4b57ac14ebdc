"""Monitoring of a running system: metrics, a dashboard, alerts, `top`, `doctor` and `logs`."""
