"""Long calls for the fault tests: their actors and workers, their callers, and an independent checker."""
