"""Runs a system inside the calling process, without Ray: each actor has a thread instead of a process."""
