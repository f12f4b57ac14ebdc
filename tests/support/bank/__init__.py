"""A bank of durable actors for the fault tests: its accounts, its programs, and an independent checker."""
