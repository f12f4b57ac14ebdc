"""Signals: small values that a SessionActor passes to the gateways that subscribe to a session.

- A signal has no seq and is not stored. It may be lost, and after a lost connection it may arrive twice.
- A signal is outdated soon, so it is not sent after `SIGNAL_WAIT_S`.
"""

import asyncio
from typing import Final

from trilogue import wire
from trilogue.client.connection.links import Links

SIGNAL_WAIT_S: Final = 2.0


async def send_signal(links: Links, signal: wire.Signal) -> None:
    """Return when the session's SessionActor has passed the signal on. Raises `Unavailable`."""
    deadline = asyncio.get_running_loop().time() + SIGNAL_WAIT_S
    await links.ask(signal.session, lambda _: None, signal, deadline=deadline)
