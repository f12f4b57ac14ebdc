"""What every process needs from its operating system: tasks, clocks, locks, SQLite and the event log."""
