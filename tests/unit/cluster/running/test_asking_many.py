"""A command reaches hundreds of actors, although each connection costs it a TLS handshake."""

import asyncio

from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.cluster.running import locate


def test_few_handshakes_run_at_once_and_silent_actors_keep_nobody_from_being_asked(monkeypatch):
    addresses, shaking, most = [f"host:{port}" for port in range(300)], set(), []
    silent = addresses[:40]

    async def ask(address, *_, **__):
        if address in silent:
            await asyncio.sleep(3_600)
            assert len(most) == 260
            raise Unavailable("silent")
        shaking.add(address)
        most.append(len(shaking))
        await asyncio.sleep(0.005)
        shaking.remove(address)
        return address

    monkeypatch.setattr(locate, "ask", ask)
    responses = asyncio.run(locate.ask_all(addresses, "token", wire.Ping()))
    assert [address for address in addresses if responses[address] == address] == addresses[40:]
    assert max(most) <= 32
