"""The gateway's server with TLS, on real sockets, in front of an application that needs no system."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import uvloop

from local_system.waiting import eventually
from trilogue.actors.protocol.limits import tuned
from trilogue.cli.operations.gateway_launcher import parse_gateway_options, parse_up_http_options
from trilogue.client import DEFAULT_LIMITS, Limits, UsageError
from trilogue.gateway.serving import server
from trilogue.gateway.serving.https import Certificate
from web_certificates import trusting, write_certificate

pytestmark = pytest.mark.part("web")

PATIENCE_S = 60


class Echo:
    """Stands in for the gateway. It responds with the request's scheme and body."""

    async def open(self, url: str) -> None: ...
    async def close(self) -> None: ...
    def end_streams(self) -> None: ...

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        parts, event = [scope["scheme"].encode()], {"more_body": scope["path"] != "/unread"}
        while event.get("more_body"):
            parts.append((event := await receive()).get("body", b""))
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"".join(parts)})


@contextlib.asynccontextmanager
async def serving(chain: Path, key: Path, limits: Limits = DEFAULT_LIMITS) -> AsyncIterator[httpx.URL]:
    ready = asyncio.Queue[str]()
    with server.bind("127.0.0.1", 0) as listener:
        task = asyncio.create_task(server.serve(Echo(), listener, ready.put_nowait, limits, Certificate(str(chain), str(key))))
        try:
            async with asyncio.timeout(PATIENCE_S):
                yield httpx.URL(await ready.get())
        finally:
            task.cancel()
            await asyncio.wait([task])


def client(chain: Path) -> httpx.AsyncClient:
    return httpx.AsyncClient(verify=trusting(chain), trust_env=False, timeout=PATIENCE_S)


def test_large_bodies_pass_plain_http_is_told_why_not_and_an_idle_client_does_not_delay_the_stop(tmp_path, caplog):
    chain, key = write_certificate(tmp_path, "a")

    async def check() -> None:
        async with client(chain) as idle, serving(chain, key) as url, client(chain) as http:
            assert (await http.get(url, headers={"long": "a" * 40_000})).status_code == 431
            body = bytes(range(256)) * 20_000
            for headers in {}, {"connection": "close"}:
                assert (await http.post(url, content=body, headers=headers)).content == b"https" + body
            assert (await http.post(url.join("unread"), content=body[:300_000])).text == "https"
            plain = await http.get(url.copy_with(scheme="http"))
            assert (plain.status_code, plain.json()["detail"]) == (400, "this port serves HTTPS: use https://")
            async with client(write_certificate(tmp_path, "b")[0]) as distrustful:
                with pytest.raises(httpx.ConnectError, match="CERTIFICATE_VERIFY_FAILED"):
                    await distrustful.get(url)
            await idle.get(url)

    uvloop.run(check())
    assert [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING] == []


def test_the_connection_limit_and_the_deadline_cover_unfinished_handshakes(tmp_path):
    chain, key = write_certificate(tmp_path, "a")

    async def first_lines(limits: Limits, count: int) -> bytes:
        async with serving(chain, key, limits) as url, client(chain) as http:
            silent = [await asyncio.open_connection(url.host, url.port) for _ in range(count)]
            assert (await http.get(url)).text == "https"
            line = (await silent[0][0].read()).splitlines()[0]
            for _, writer in silent:
                writer.close()
            return line

    assert b" 429 " in uvloop.run(first_lines(tuned(http_connections_max=3), 3))
    assert b" 408 " in uvloop.run(first_lines(tuned(http_head_ms=2000), 1))


def test_a_renewed_certificate_is_served_and_a_half_renewed_one_is_not(tmp_path, caplog):
    chain, key = write_certificate(tmp_path, "a")
    new_chain, new_key = write_certificate(tmp_path, "b")

    async def check() -> None:
        async with serving(chain, key) as url, client(chain) as old, client(new_chain) as new:
            new_chain.replace(chain)
            await asyncio.to_thread(eventually, lambda: "stays in use" in caplog.text, PATIENCE_S, "it has warned")
            assert (await old.get(url)).text == "https"
            new_key.replace(key)
            response = None
            while response is None:
                await asyncio.sleep(0.05)
                with contextlib.suppress(httpx.ConnectError):
                    response = await new.get(url)
            assert (await old.get(url)).text == response.text == "https"  # The open connection continues.

    uvloop.run(check())


@pytest.mark.parametrize(
    ("chain", "key", "why"),
    [
        ("none.crt", "a.key", "none.crt cannot be read: .*[Nn]o such file"),
        ("a.crt", ".", "cannot be read"),
        ("a.key", "a.crt", "a.key has no valid certificate"),
        ("binary", "a.key", "binary has no valid certificate"),
        ("a.crt", None, "a.crt has no private key"),
        ("a.crt", "b.key", "b.key does not belong to the first certificate in .*a.crt"),
        ("locked.crt", "locked.key", "locked.key is encrypted"),
        ("a.crt", "cut.key", "cut.key cannot be used"),
        (None, "a.key", "also pass --certificate"),
    ],
)
def test_unusable_files_are_refused_with_their_cause(tmp_path, chain, key, why):
    _, own_key = write_certificate(tmp_path, "a")
    write_certificate(tmp_path, "b")
    write_certificate(tmp_path, "locked", password=b"secret")
    (tmp_path / "cut.key").write_bytes(own_key.read_bytes()[:100])
    (tmp_path / "binary").write_bytes(bytes(range(255, 0, -1)))
    with pytest.raises(UsageError, match=why):
        parse_gateway_options("0", None, None, certificate=chain and tmp_path / chain, certificate_key=key and tmp_path / key)


def test_one_file_from_windows_may_hold_both_parts_and_an_expired_certificate_causes_a_warning(tmp_path, caplog):
    parts = write_certificate(tmp_path, "a", valid_days=-1)
    (both := tmp_path / "both.pem").write_text("".join(one.read_text() for one in parts), "utf-8-sig", newline="\r\n")
    assert parse_up_http_options("0", None, None, None, None, None, both).certificate_key == str(both)
    assert "has expired" in caplog.text
    with pytest.raises(UsageError, match="also pass --http PORT"):
        parse_up_http_options(None, None, None, None, None, None, both)


def test_a_connection_sends_a_responses_body_without_waiting_for_an_ack():
    with server.bind("127.0.0.1", 0) as listener, socket.create_connection(listener.getsockname()), listener.accept()[0] as one:
        assert one.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
