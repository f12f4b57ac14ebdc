"""Gateways started by `up --http`, by `trilogue gateway` and inside Ray Serve, with both normal and abusive clients."""

import asyncio
import contextlib
import json
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor

import httpx
import psutil
import pyarrow.parquet as pq
import pytest

from local_system.gateway import SECRET, LocalGateway, token_of
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from local_system.waiting import eventually
from manual import block_with
from trilogue.actors.protocol.limits import tuned
from trilogue.cluster.gateway import Gateway
from trilogue.cluster.running.locate import locate
from trilogue.gateway.serving import server
from web_certificates import trusting, write_certificate

pytestmark = [pytest.mark.part("web"), pytest.mark.starts_first]

JSON = {"content-type": "application/json"}


@pytest.fixture(scope="module")
def system() -> Iterator[LocalSystem]:
    with LocalSystem(1) as system:
        yield system


def status_of(url: str, headers: dict[str, str] | None = None) -> int:
    with contextlib.suppress(httpx.TransportError):
        return httpx.get(url, headers=headers, trust_env=False, timeout=COMMAND_TIMEOUT_S).status_code
    return 0


def test_the_documented_curl_commands_work_on_a_gateway_started_by_up(system: LocalSystem) -> None:
    """Ray restarts this gateway after a kill, and `up` can reconfigure or stop it."""
    url = json.loads(system.try_up("--http", "0", "--json").stdout)["http"]
    example = block_with("$ trilogue up --http 4437", "$ TOKEN=", language="console")
    session = re.search(r"\n(.*?)\$ curl -N", example, re.DOTALL)[1].replace("http://127.0.0.1:4437", url)
    script = "\n".join(line[2:] for line in session.splitlines() if line.startswith("$ "))
    script = f'trilogue() {{ {sys.executable} -m trilogue.cluster "$@" --data {system.data}; }}\n{script}'
    done = subprocess.run(["bash", "-ec", script], env=system.environment | {"no_proxy": "*"}, capture_output=True, check=True)
    assert done.stdout.startswith(b'[{"text":"who wants tea?"}]')
    [actor] = [one for one in system.processes() if "Gateway" in one.cmdline()[0]]
    actor.kill()
    actor.wait()
    owner = LocalGateway(system).bearer()
    eventually(lambda: status_of(f"{url}/v1/stream/kitchen", owner) == 200, COMMAND_TIMEOUT_S, "Ray has started it again")
    (key := system.root / "key").write_text(SECRET)
    system.up("--http", url.removeprefix("http://"), "--http-key", str(key))
    assert [status_of(url + path, owner) for path in ("/v1/stream/kitchen", "/healthz", "/")] == [401, 200, 200]
    system.up("--http", "off")
    eventually(lambda: status_of(url) == 0, COMMAND_TIMEOUT_S, "it has ended")


def test_both_commands_serve_https_with_a_given_certificate(system: LocalSystem) -> None:
    chain, key = write_certificate(system.root, "web")

    def check(url: str, session: str) -> None:
        assert url.startswith("https://")
        stream = f"{url}/v1/stream/{session}"
        with httpx.Client(
            verify=trusting(chain), headers=LocalGateway(system).bearer(), trust_env=False, timeout=COMMAND_TIMEOUT_S
        ) as http:
            assert http.put(stream, json=1).headers["location"] == stream
            with http.stream("GET", f"{stream}?offset=-1&live=sse") as events:
                http.post(stream, json=2)
                data = (line for line in events.iter_lines() if line.startswith("data:["))
                assert [next(data), next(data)] == ["data:[1]", "data:[2]"]
            eventually(lambda: http.get(f"{url}/healthz").json()["readers"] == 0, COMMAND_TIMEOUT_S, "the reader has left")

    with LocalGateway(system, "--certificate", str(chain), "--certificate-key", str(key)) as gateway:
        check(gateway.url, "secure-1")
        gateway.process.terminate()
        gateway.process.wait(COMMAND_TIMEOUT_S)
    started = system.try_up("--http", "0", "--http-certificate", str(chain), "--http-certificate-key", str(key), "--json")
    check(json.loads(started.stdout)["http"], "secure-2")
    system.up("--http", "off")


def test_ctrl_c_stops_the_gateway_and_its_streams(system: LocalSystem) -> None:
    """Before that, `trilogue gateway` must reject each invalid option with a one-line error."""
    with LocalGateway(system) as gateway, gateway.http() as http:
        for options, why in (
            (("--listen", "0.0.0.0"), "unencrypted"), (("--key", "/dev/null"), "has no key"),
            (("--port", str(gateway.port)), "name another port"),
        ):  # fmt: skip
            [line] = system.run("gateway", *options).stderr.splitlines()
            assert why in line
        http.put("stream/ending")
        with http.stream("GET", "stream/ending?offset=-1&live=sse") as events:
            gateway.process.send_signal(signal.SIGINT)
            assert b"upToDate" in events.read()
        assert gateway.process.wait() == 0


def test_erased_message_is_removed_from_the_disks_and_the_export(system: LocalSystem) -> None:
    export = str(system.root / "export")

    def files_with(text: bytes) -> int:
        with contextlib.suppress(FileNotFoundError):
            return sum(text in file.read_bytes() for store in system.stores for file in store.iterdir())
        return -1

    with LocalGateway(system) as gateway, gateway.http() as http:
        http.put("stream/diary", headers=JSON)
        for text in ("it stays", "a secret", "a tpyo"):
            http.post("stream/diary", json=text)
        system.run("export", "--to", export, "--session", "diary")
        http.put("message/diary/2", json="a secret, again")
        http.put("message/diary/3", json="a typo")
    assert files_with(b"a secret") >= 3
    assert system.run("erase", "diary", "2").returncode == 0
    assert "(erased)" in system.run("tail", "diary").stdout
    assert "export again" in system.run("verify", "--export", export, "--json").stdout
    assert "2 messages of earlier exports" in system.run("export", "--to", export, "--session", "diary").stdout
    assert pq.read_table(export)["body"].to_pylist() == [b'"it stays"', None, b'"a typo"']
    assert system.run("verify", "--export", export).returncode == 0
    eventually(lambda: files_with(b"it stays") - files_with(b"a secret") >= 3, COMMAND_TIMEOUT_S, "three stores have erased it")
    assert "erased messages are gone" in system.run("logs").stdout
    system.verify()


def test_the_gateway_ignores_an_http_upgrade_header(system: LocalSystem) -> None:
    """`trilogue status` also lists the gateway, until SIGTERM stops it."""

    def listed() -> list[dict[str, object]]:
        return [one for one in json.loads(system.run("status", "--json").stdout)["gateways"] if one["url"] == gateway.url]

    offer = {"connection": "Upgrade, HTTP2-Settings", "upgrade": "h2c", "http2-settings": "AAMAAABk", **JSON}
    with LocalGateway(system) as gateway, gateway.http() as http:
        assert http.put("stream/java", headers=offer, content=b"1").status_code == 201
        for content in (b"2", iter([b"[3,", b"4]"]), b" " * 300_000 + b"5"):
            assert http.post("stream/java", headers=offer, content=content).status_code == 204
        assert http.get("stream/java", headers=offer).json() == [1, 2, 3, 4, 5]
        with http.stream("GET", "stream/java?offset=-1&live=sse") as events:
            eventually(lambda: [one["readers"] for one in listed()] == [1], COMMAND_TIMEOUT_S, "it has reported its reader")
            assert gateway.url in system.run("status").stdout
            gateway.process.terminate()
            assert b"upToDate" in events.read()
        gateway.process.wait(COMMAND_TIMEOUT_S)
        assert listed() == []


def test_time_spent_throttled_does_not_count_towards_the_timeout_for_a_request_body(system: LocalSystem) -> None:
    (key := system.root / "key").write_text(SECRET)
    headers = {"authorization": f"Bearer {token_of('ann', bytes_per_s=60_000)}"}  # the second request waits for 5 s

    async def statuses() -> list[int]:
        ready, gateway = asyncio.Queue[str](), Gateway(keys=[key], client=locate(None, system.data).client)
        with server.bind("127.0.0.1", 0) as listener:
            serving = asyncio.create_task(server.serve(gateway, listener, ready.put_nowait, tuned(http_body_ms=3000)))
            url = await asyncio.wait_for(ready.get(), COMMAND_TIMEOUT_S)
            async with httpx.AsyncClient(base_url=url, headers=headers, timeout=COMMAND_TIMEOUT_S, trust_env=False) as http:
                answers = [await http.request(method, "v1/stream/slow", json="x" * 600_000) for method in ("PUT", "POST")]
            serving.cancel()
            await asyncio.wait([serving])
        return [one.status_code for one in answers]

    assert asyncio.run(statuses()) == [201, 204]


def abuse(port: int) -> dict[str, set[int]]:
    """Send abusive requests to the gateway, and return the response statuses for each kind of abuse."""

    def begin(text: str) -> socket.socket:
        one = socket.create_connection(("127.0.0.1", port))
        one.sendall(text.encode())
        return one

    def post(token: str, more: str = "content-length: 1\r\n\r\n1") -> socket.socket:
        authorization = f"authorization: Bearer {token}\r\n" * bool(token)
        return begin(f"POST /v1/stream/room HTTP/1.1\r\nhost: h\r\ncontent-type: application/json\r\n{authorization}{more}")

    def answer(one: socket.socket) -> int:
        with one, one.makefile("rb") as response:
            status = int(response.readline().split()[1])
            assert json.loads(next(line for line in response if line.startswith(b"{")))["detail"]
            return status

    eve, slow = token_of("eve"), [begin("GET / HTTP/1.1\r\nx: ") for _ in range(500)]
    declared, chunked = (
        post(eve, f"content-length: {10**8}\r\n\r\n"),
        post(eve, f"transfer-encoding: chunked\r\n\r\n{10**8:x}\r\n"),
    )
    for number in range(1000):
        for one, part in ((declared, bytes(10**5)), (chunked, bytes(10**5)), (slow[number % len(slow)], b"x")):
            with contextlib.suppress(ConnectionError):  # The connection may have timed out.
                one.sendall(part)
    asked = {
        "no token": [post("")], "expired": [post(token_of("eve", -1))], "another's": [post(token_of("eve", write=["own"]))],
        "forged": [post(token_of("ann", secret=SECRET[::-1]))], "100 MB": [declared, chunked], "slow": slow,
        "long head": [post("x" * 40_000)], "no HTTP": [begin("\x16\3\1 hello")],
        "tunnel": [begin("CONNECT localhost:1 HTTP/1.1\r\nhost: h\r\n\r\n")],
    }  # fmt: skip
    return {name: {*map(answer, some)} for name, some in asked.items()}


@pytest.mark.guarantee("G11")
@pytest.mark.long
def test_a_normal_member_is_served_while_abusive_requests_are_refused(system: LocalSystem) -> None:
    """Each kind of abuse gets its own expected status. The normal member's latency is printed (`-s`), not asserted."""

    def wait_ms() -> float:
        began_s = time.perf_counter()
        http.post("stream/room", json=1).raise_for_status()
        return 1000 * (time.perf_counter() - began_s)

    with LocalGateway(system, has_key=True) as gateway, gateway.http(token_of("ann", requests_per_s=10**6)) as http:
        http.put("stream/room", headers=JSON)
        alone, beside, process = [wait_ms() for _ in range(500)], [], psutil.Process(gateway.process.pid)
        before = process.memory_info().rss
        with ProcessPoolExecutor(1) as pool:
            abusing = pool.submit(abuse, gateway.port)
            while not abusing.done():
                beside.append(wait_ms())
        assert abusing.result() == {
            "no token": {401}, "expired": {401}, "another's": {403}, "forged": {401}, "100 MB": {413}, "slow": {408},
            "long head": {431}, "no HTTP": {400}, "tunnel": {400},
        }  # fmt: skip
        assert int(http.head("stream/room").headers["stream-next-offset"]) == len(alone) + len(beside)
        assert process.memory_info().rss - before < 50_000_000
    for name, waits in (("alone", sorted(alone)), ("beside the abuse", sorted(beside))):
        print(f"{name}: p50 {waits[len(waits) // 2]:.2f} ms, p99 {waits[len(waits) * 99 // 100]:.2f} ms")


@pytest.mark.long
def test_documented_ray_serve_program_runs_unchanged(system: LocalSystem) -> None:
    program = block_with("@serve.ingress(Gateway(")
    (system.root / "jwt.key").write_text(SECRET)
    command = [sys.executable, "-c", program.replace("/etc/chat", str(system.root)) + "\nimport sys; sys.stdin.read()"]
    url, headers = "http://127.0.0.1:8000/chat", {"authorization": f"Bearer {token_of('ann')}"}
    with subprocess.Popen(command, env=system.environment, cwd=system.root, stdin=subprocess.PIPE) as process:
        eventually(lambda: process.poll() is not None or status_of(f"{url}/healthz") == 200, COMMAND_TIMEOUT_S, "it serves")
        with httpx.Client(base_url=url, headers=headers, trust_env=False, timeout=COMMAND_TIMEOUT_S) as http:
            assert http.put("v1/stream/served", json=1).headers["location"] == f"{url}/v1/stream/served"
            with http.stream("GET", "v1/stream/served?offset=-1&live=sse") as events:
                http.post("v1/stream/served", json=2)
                data = (line for line in events.iter_lines() if line.startswith("data:["))
                assert [next(data), next(data)] == ["data:[1]", "data:[2]"]
            eventually(lambda: http.get("healthz").json()["readers"] == 0, COMMAND_TIMEOUT_S, "the reader has left")
