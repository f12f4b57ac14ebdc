"""The protocol as pure code: events in, effects out. It uses no Ray, asyncio, clocks, randomness or files."""
