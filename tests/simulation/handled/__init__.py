"""A simulation of handlers: real dispatchers, calls, sequencers, feeds and indexes, with their steps in random order."""
