"""What a worker does for its group as a whole: creating it, reporting to operators, and answering contests."""
