"""Metrics, their exporters, the Grafana dashboard and the alert rules."""
