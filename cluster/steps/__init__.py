"""Follows the Ray work that a step starts, and cancels it with the step. ``ray_steps`` has the rules."""
