"""What is kept of an actor's failed calls, and how they are resumed. No worker is needed."""
