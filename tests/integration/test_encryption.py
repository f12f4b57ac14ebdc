"""TLS without certificates: a connection beyond loopback is encrypted, and the token alone authenticates both sides."""

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from trilogue import wire
from trilogue.actors.net import byte_stream, server
from trilogue.actors.net.addresses import is_beyond_loopback, split_address
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.tokens import Trust
from trilogue.actors.protocol.limits import MIB, tuned
from trilogue.cli.operations.certs import issue
from trilogue.client import NotAuthorized, Prefix, Rights, TrilogueError, new_token

pytestmark = pytest.mark.part("gate")

LIMITS = tuned(tokens_look_ms=20)
BODY = b"the combination of the safe"


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let loopback count as a network. `tests/fault/test_encrypted_machines.py` has a real one."""
    for module in (byte_stream, server):
        monkeypatch.setattr(module, "is_beyond_loopback", lambda _: True)


@contextlib.asynccontextmanager
async def echo(trust: Trust) -> AsyncIterator[server.Server]:
    made = server.Server(
        trust, {}, lambda peer, said: peer.reply(said.id, getattr(said, "body", [])), lambda _: None, lambda *_: None, LIMITS
    )
    await made.listen("127.0.0.1:0")
    try:
        yield made
    finally:
        await made.close()


@contextlib.asynccontextmanager
async def relay(target: str, seen: bytearray, *, chunk_bytes: int = MIB, own: Path | None = None) -> AsyncIterator[str]:
    """Yield the address of a proxy that adds all it passes to `seen`. With `own` certificates, it ends TLS on both sides."""

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(chunk_bytes):
                seen.extend(data)
                writer.write(data)
                await asyncio.sleep(0)

    async def serve(near_reader: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        far_reader, far = await asyncio.open_connection(*split_address(target))
        if own is not None:
            accepting, connecting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            accepting.load_cert_chain(own / "tls.crt", own / "tls.key")
            connecting.check_hostname, connecting.verify_mode = False, ssl.CERT_NONE
            near.write(await far_reader.read(MIB))
            await near.start_tls(accepting)
            await far.start_tls(connecting)
        await asyncio.gather(pump(near_reader, far), pump(far_reader, near))

    with contextlib.closing(await asyncio.start_server(serve, "127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"


async def round_trip(trust: Trust, token: Trust | str, body: bytes = BODY, chunk_bytes: int = MIB) -> tuple[bytes, str]:
    """Return all that has crossed the network, and the server's TLS status."""
    async with echo(trust) as acceptor, relay(acceptor.address, seen := bytearray(), chunk_bytes=chunk_bytes) as address:
        with contextlib.closing(await connect(address, token)) as connection:
            assert await connection.request(wire.Query("", "", body, "", False)) == body
        return bytes(seen), acceptor.status()["tls"]


@pytest.mark.usefixtures("network")
@pytest.mark.parametrize("encrypts", [True, False])
@pytest.mark.parametrize(("body", "chunk_bytes"), [(BODY, 1), (BODY * 100_000, MIB)], ids=["byte by byte", "large"])
def test_a_client_with_only_the_token_follows_the_system(encrypts: bool, body: bytes, chunk_bytes: int) -> None:
    seen, status = asyncio.run(round_trip(Trust("t", encrypts=encrypts), "t", body, chunk_bytes=chunk_bytes))
    assert (BODY in seen, status) == ((False, "on") if encrypts else (True, "off"))


def test_loopback_is_not_encrypted() -> None:
    seen, status = asyncio.run(round_trip(Trust("t", encrypts=True), Trust("t", encrypts=True)))
    assert (BODY in seen, status) == (True, "off")
    assert not any(map(is_beyond_loopback, [("127.0.1.1", 1), ("::1", 1, 0, 0), None]))
    assert all(map(is_beyond_loopback, [("10.0.0.1", 1), ("0.0.0.0", 1), ("fe80::1%eth0", 1, 0, 2)]))


@pytest.mark.usefixtures("network")
def test_a_proxy_that_decrypts_is_refused_although_it_passes_the_right_proof(tmp_path: Path) -> None:
    async def run() -> None:
        async with echo(Trust("t", encrypts=True)) as acceptor, relay(acceptor.address, seen, own=issue(tmp_path)) as address:
            await connect(address, "t")

    seen = bytearray()
    with pytest.raises(TrilogueError):
        asyncio.run(run())
    assert b"the token is wrong" in seen


@pytest.mark.usefixtures("network")
def test_mismatches_are_refused_with_their_cause(tmp_path: Path) -> None:
    for system, client, says in [
        (Trust("t", encrypts=True), Trust("other"), "the token is wrong"),
        (Trust("t", encrypts=True), Trust("t", tls=str(issue(tmp_path))), "uses no certificates"),
        (Trust("t"), Trust("t", encrypts=True), "does not encrypt"),
    ]:
        with pytest.raises(NotAuthorized, match=says):
            asyncio.run(round_trip(system, client))


@pytest.mark.usefixtures("network")
def test_a_token_with_rights_connects_and_its_connection_survives_a_rotation(tmp_path: Path) -> None:
    system, own, rights = tmp_path / "system", tmp_path / "own", Rights("ann", read=(Prefix(""),))
    system.write_text("new\nold")
    own.write_text(new_token("old", rights))

    async def run() -> None:
        async with asyncio.timeout(60), echo(Trust("", str(system), encrypts=True)) as acceptor:
            with contextlib.closing(await connect(acceptor.address, Trust("", str(own)))) as connection:
                [accepted] = acceptor.connections
                heard = accepted.heard
                own.write_text(new_token("new", rights))
                system.write_text("new")
                while accepted.heard == heard:  # noqa: ASYNC110  (nothing announces the new proof)
                    await asyncio.sleep(0.01)
                assert (accepted.closed, connection.closed, accepted.rights) == (False, False, Rights("ann", read=("*",)))

    asyncio.run(run())
