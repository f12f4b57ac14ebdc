"""Stories of handlers: the real dispatchers and calls, on real sequencers, feeds and indexes, with any order of their steps."""
