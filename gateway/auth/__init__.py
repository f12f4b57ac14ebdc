"""Decides who has sent a request, and what that member may do."""
