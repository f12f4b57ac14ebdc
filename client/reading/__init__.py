"""Subscriptions and bulk reads."""
