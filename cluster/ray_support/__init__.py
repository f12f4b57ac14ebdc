"""What several parts need from Ray: its authentication, its private names, its environments and tasks on given nodes."""
