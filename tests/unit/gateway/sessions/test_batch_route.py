"""Atomic batches over HTTP."""

import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path

import pytest

from asgi import AsgiRequest, producer
from in_process_system import System, in_system
from local_system.gateway import SECRET, token_of
from trilogue.cluster.gateway import Gateway


@contextlib.asynccontextmanager
async def serving(system: System, *keys: Path) -> AsyncIterator[Callable[..., AsgiRequest]]:
    gateway = Gateway(client=system.new_client, keys=keys)
    await gateway.open()
    yield partial(AsgiRequest, gateway, **({} if keys else {"member": "alice"}))
    await gateway.close()


@in_system
@pytest.mark.guarantee("G19")
async def test_each_element_becomes_a_message_with_its_text_unchanged(system: System) -> None:
    texts = [b'{"a": 1.10}', b"[1, [2]]", '"],é"'.encode(), b"1e400", b"[]"]
    async with serving(system) as http:
        assert (await http("POST", "batch/s", [1])).status == 404
        await http("PUT", "stream/s")
        response = await http("POST", "batch/s", b" [\n%b ]\r\n" % b" ,\t".join(texts))
        assert (response.status, response.json) == (200, {"first_seq": 1, "last_seq": 5, "duplicate": False})
        assert int(response.headers["stream-next-offset"]) == 5
        assert (await http("GET", "stream/s")).body == b"[%b]" % b",".join(texts)
        await http("PUT", "stream/b", content_type="image/png")
        assert (await http("POST", "batch/b", [1])).status == 409
        assert (await http("POST", "batch/b?type=image/png", ["/wA=", ""], message_headers='{"k": "v"}')).status == 200
    assert [one.headers for one in await system.client.history("b")] == [{"k": "v"}] * 2
    assert (await system.bodies("s"), await system.bodies("b")) == (texts, [b"\xff\x00", b""])


@in_system
@pytest.mark.guarantee("G19")
async def test_http_headers_set_the_expected_seq_and_the_key_of_a_batch(system: System) -> None:
    """`If-Match` and `Idempotency-Key` correspond to `expected_seq` and `key` in Python."""
    async with serving(system) as http:
        await system.client.send_batch("s", [b"1", b"2"], key="é")
        post = partial(http, "POST", "batch/s", if_match="0" * 16)
        assert (await post([1, 2], idempotency_key="é")).json == {"first_seq": 1, "last_seq": 2, "duplicate": True}
        assert (await post([1, 2], idempotency_key='"é"')).json["duplicate"]
        assert (await post([1, 3], idempotency_key="é")).status == 409
        refused = await post([3], idempotency_key="k")
        assert (refused.status, int(refused.headers["stream-next-offset"])) == (412, 2)
        assert (await post([3], if_match=refused.headers["stream-next-offset"])).json["first_seq"] == 3
        await http("POST", "stream/s", stream_closed="true")
        assert (await http("POST", "batch/s", [4])).status == 409
        assert await system.client.delete("s")
        assert (await http("GET", "stream/s")).status == 404


@pytest.mark.part("web")
@in_system
async def test_an_invalid_batch_stores_nothing(system: System) -> None:
    async with serving(system) as http:
        await http("PUT", "stream/s")
        for status, cause, query, value, headers in (
            (400, "1 to 1000", "", [], {}),
            (400, "1 to 1000", "", [0] * 1_001, {}),
            (400, "JSON array", "", {"a": 1}, {}),
            (400, "not JSON", "", b"[1,", {}),
            (400, "element 2", "?type=a/b", ["", 1], {}),
            (400, "element 1", "?type=a/b", ["é"], {}),
            (400, "leave ?type= out", "?type=application/json", [""], {}),
            (400, "Idempotency-Key", "", [1], producer(0)),
            (400, "cannot close", "", [1], {"stream_closed": "true"}),
            (400, "no parameter 'expected_seq'", "?expected_seq=0", [1], {}),
            (400, "byte order mark", "", "[1]".encode("utf-8-sig"), {"content_type": "application/json"}),
            (400, "key is empty", "", [1], {"idempotency_key": ""}),
            (413, "several batches", "", ["x" * 2_090] * 1_000, {}),
            (415, "application/json", "", [1], {"content_type": "text/plain"}),
        ):
            response = await http("POST", f"batch/s{query}", value, **headers)
            assert (response.status, cause in response.json["detail"]) == (status, True), response.body
    assert await system.bodies("s") == []


@in_system
async def test_a_batch_needs_the_right_to_write(system: System, tmp_path_factory: pytest.TempPathFactory) -> None:
    key = tmp_path_factory.mktemp("keys") / "jwt.key"
    key.write_text(SECRET)
    async with serving(system, key) as http:
        await system.client.send("s", b"0")
        for pattern, status in (("other", 403), ("s", 200)):
            token = token_of("bob", 60, write=[pattern])
            assert (await http("POST", "batch/s", [1], authorization=f"Bearer {token}")).status == status
    assert [one.sender for one in await system.client.history("s")] == ["alice", "bob"]
