"""Authentication: TLS, token rotation and expiry, and limits on unauthenticated peers."""

import asyncio
import functools
import shutil
import ssl
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from trilogue import wire
from trilogue.actors.net import handshake
from trilogue.actors.net.addresses import split_address
from trilogue.actors.net.connection import Connection
from trilogue.actors.net.dialling import connect
from trilogue.actors.net.server import Server
from trilogue.actors.net.tls import Tls, check_actors_files
from trilogue.actors.net.tokens import Trust, token_with_patterns
from trilogue.actors.protocol.limits import DEFAULT_LIMITS, MIB, Limits, tuned
from trilogue.cli import main as cli
from trilogue.cli.operations.certs import issue
from trilogue.client import NotAuthorized, ProtocolError, Rights
from trilogue.cluster.files import ClusterRecord
from trilogue.cluster.machines import System, keep, system_in


def in_loop(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**fixtures: Any) -> None:
        asyncio.run(asyncio.wait_for(test(**fixtures), 600))

    return run


async def echo(trust: Trust | str, limits: Limits = DEFAULT_LIMITS) -> Server:
    server = Server(
        trust, {}, lambda peer, said: peer.reply(said.id, getattr(said, "body", [])), lambda _: None, lambda *_: None, limits
    )
    await server.listen("127.0.0.1:0")
    return server


async def dial(server: Server, trust: Trust | str) -> Connection:
    return await connect(server.address, trust, on_message=lambda *_: None, on_closed=lambda *_: None)


@pytest.fixture
def certs(tmp_path: Path) -> dict[str, str]:
    """Return certificate directories by kind. `impostor` trusts our authority but has a certificate from another one."""
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    made = {
        "system": issue(ours), "client": issue(ours, "ann"), "expired": issue(ours, "old", days=-1), "foreign": issue(theirs),
        "impostor": issue(theirs, "eve"), "authority": ours / "authority", "empty": tmp_path, "none": "",
    }  # fmt: skip
    shutil.copy(ours / "authority" / "ca.crt", made["impostor"])
    return {name: str(path) for name, path in made.items()}


@pytest.mark.parametrize(("mutual", "client"), [(False, "authority"), (True, "client"), (True, "system")])
@in_loop
async def test_messages_of_any_size_pass_through_tls(certs: dict[str, str], mutual: bool, client: str) -> None:
    connection = await dial(await echo(Trust("t", tls=certs["system"], mutual=mutual)), Trust("t", tls=certs[client]))
    bodies = [bytes([size % 251]) * size for size in (0, 1, 16_384, 3 * MIB, 5)]
    assert await asyncio.gather(*(connection.request(wire.Query("", "", body, "", False)) for body in bodies)) == bodies


def test_tls_hides_data_and_detects_tampering(certs: dict[str, str]) -> None:
    """The handshake and the first message arrive one byte at a time."""
    there, back, heard = bytearray(), bytearray(), b""
    acceptor = Tls(certs["system"], back.extend, b"hello", accepts=True)
    connector = Tls(certs["authority"], there.extend, b"hello", accepts=False)
    connector.send(b"a secret")
    while there or back:
        assert b"secret" not in there
        heard += acceptor.take(bytes([there.pop(0)])) if there else connector.take(bytes([back.pop(0)]))
    assert heard == b"a secret"
    connector.send(b"pay 1")
    there[8] ^= 1
    with pytest.raises(ProtocolError, match="TLS has failed"):
        acceptor.take(bytes(there))


@pytest.mark.parametrize(
    ("system", "client", "says"),
    [
        ("system", "none", "speaks only TLS"),
        ("none", "client", "uses no certificates"),
        ("system", "foreign", "does not vouch for the other side's certificate"),
        ("client", "client", "does not vouch for the other side's certificate"),
        ("system", "impostor", r"refuses the certificate .*eve/tls.crt \(unknown ca\)"),
        ("system", "expired", "certificate expired"),
        ("system", "authority", "wants a certificate"),
        ("system", "empty", "it needs ca.crt"),
    ],
)
@in_loop
async def test_each_wrong_certificate_gets_one_clear_refusal(
    certs: dict[str, str], system: str, client: str, says: str
) -> None:
    server = await echo(Trust("t", tls=certs[system], mutual=True))
    with pytest.raises(NotAuthorized, match=says):
        await dial(server, Trust("t", tls=certs[client]))
    assert not server.connections


def test_startup_check_refuses_certificates_that_actors_cannot_use(certs: dict[str, str]) -> None:
    check_actors_files(certs["system"], True)
    for name in ("client", "authority", "empty"):
        with pytest.raises(NotAuthorized):
            check_actors_files(certs[name], False)


def test_unusable_certificates_are_refused_with_the_file_that_is_at_fault(certs: dict[str, str]) -> None:
    shutil.copy(Path(certs["foreign"], "tls.crt"), certs["system"])
    Path(certs["client"], "tls.key").unlink()
    for name, says in (
        ("system", "tls.crt was issued for another tls.key"),
        ("client", r"\(tls.key: No such file.* and tls.key"),
    ):
        with pytest.raises(NotAuthorized, match=says):
            Tls(certs[name], len, accepts=False)


def test_a_renewal_names_the_files_to_copy(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def renew() -> str:
        assert cli.run(["certs", str(tmp_path)]) == 0
        return capsys.readouterr().out

    assert "trilogue up --tls" in renew()
    assert "copy tls.crt to each machine; nothing needs a restart" in renew()
    (tmp_path / "system" / "tls.key").unlink()
    assert "copy tls.crt and tls.key to each machine" in renew()


@in_loop
async def test_renewed_certificate_applies_as_soon_as_both_of_its_files_are_replaced(certs: dict[str, str]) -> None:
    server = await echo(Trust("t", tls=certs["system"]))
    before = await dial(server, Trust("t", tls=certs["client"]))
    for name, believer in (("tls.key", "client"), ("tls.crt", "foreign")):
        Path(shutil.copy(Path(certs["foreign"], name), certs["empty"])).replace(Path(certs["system"], name))
        await dial(server, Trust("t", tls=certs[believer]))
    assert await before.request(wire.Ping()) == []


@in_loop
async def test_retiring_a_token_disconnects_only_peers_without_a_new_token(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("old")
    server = await echo(Trust("", str(file)))
    stays = [await dial(server, trust) for trust in (Trust("", str(file)), "new\nold")]
    file.write_text("new\nold")
    stays += [await dial(server, token) for token in ("new", token_with_patterns("new", Rights("ann")))]
    ends = [await dial(server, token) for token in ("old", token_with_patterns("old", Rights("eve")), "old")]
    ends[-1].pause_reading()  # this peer never responds to the challenge
    await asyncio.sleep(10)
    assert len(server.connections) == 7
    file.write_text("new")
    await asyncio.sleep(10)
    assert [one.closed for one in (*stays, *ends[:2])] == [False] * 4 + [True] * 2
    assert len(server.connections) == 4
    file.unlink()
    with pytest.raises(NotAuthorized, match="was retired"):
        await dial(server, "old")


@in_loop
async def test_connection_survives_token_expiry_only_if_renewed_with_the_same_rights(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "wall_us", lambda: 99_000_000)
    server, token = await echo("t"), token_with_patterns("t", Rights("ann", read=["*"], expires_s=100))
    idle, renews, shrinks = trusts = [Trust(token) for _ in range(3)]
    connections = [await dial(server, trust) for trust in trusts]
    renews.token, shrinks.token = (token_with_patterns("t", Rights("ann", read=[one], expires_s=200)) for one in ("*", "room"))
    monkeypatch.setattr(handshake, "wall_us", lambda: 100_000_000)
    await asyncio.sleep(3)
    assert [one.closed for one in connections] == [True, False, True]
    with pytest.raises(NotAuthorized, match="the token of ann has expired"):
        await dial(server, idle)


@in_loop
async def test_idle_unauthenticated_connections_do_not_block_authenticated_peers() -> None:
    server = await echo("t", tuned(strangers_max=4, connections_max=2))
    strangers = [await asyncio.open_connection(*split_address(server.address)) for _ in range(20)]
    assert await (await dial(server, "t")).request(wire.Ping()) == []
    assert (server.status()["strangers"], server.counts.turned_away) == (3, 17)
    for _, writer in strangers:
        writer.close()


@in_loop
async def test_a_burst_of_tls_handshakes_from_a_new_host_runs_mostly_outside_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each handshake takes milliseconds, so hundreds in one iteration would make a writer miss its heartbeats."""
    trust = Trust("t", tls=str(issue(tmp_path)))
    server = await echo(trust)
    loop_thread = threading.current_thread()
    first_threads: dict[ssl.SSLObject, threading.Thread] = {}
    do_handshake = ssl.SSLObject.do_handshake

    def recorded(side: ssl.SSLObject) -> None:
        if side.server_side:
            first_threads.setdefault(side, threading.current_thread())  # The first step signs, which is the expensive part.
        do_handshake(side)

    monkeypatch.setattr(ssl.SSLObject, "do_handshake", recorded)
    peers = await asyncio.gather(*(dial(server, trust) for _ in range(60)))
    assert [await peer.request(wire.Ping()) for peer in peers] == [[]] * 60
    assert len(first_threads) == 60
    assert [*first_threads.values()].count(loop_thread) <= 8


@pytest.mark.part("core")
@in_loop
async def test_host_with_repeated_handshake_failures_is_throttled_but_not_locked_out(tmp_path: Path) -> None:
    trust = Trust("t", tls=str(issue(tmp_path)))
    server, clock = await echo(trust), asyncio.get_running_loop().time

    async def time_s_of(count: int) -> float:
        began_s = clock()
        await asyncio.gather(*(dial(server, trust) for _ in range(count)))
        return clock() - began_s

    await asyncio.gather(*(dial(server, "wrong") for _ in range(100)), return_exceptions=True)
    await asyncio.sleep(0.01)
    assert 0.1 <= await time_s_of(20) < await time_s_of(150) < 0.4
    await asyncio.sleep(3)
    assert await time_s_of(20) < 0.005


def test_machine_that_missed_a_rotation_does_not_restore_a_retired_token(tmp_path: Path) -> None:
    record = ClusterRecord("c", 7, 1, 3, 4, "now", 4, 3, 1)
    keep(str(tmp_path), System(record._replace(changes=3, token_changes=2), "new"))
    keep(str(tmp_path), System(record._replace(changes=9), "old"))
    assert system_in(str(tmp_path)) == System(record._replace(changes=9, token_changes=2), "new")
