"""What a group's workers store and trim besides commits: checkpoints, lists of parked sessions, and kept outcomes."""
