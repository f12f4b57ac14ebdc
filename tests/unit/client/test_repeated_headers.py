"""A repeated key with other headers is refused, never dropped. Only the trace context may differ."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from in_process_system import System, in_system
from trilogue.client import Ack, Client, ConflictingKey

Headers = dict[str, str] | None
Send = Callable[[Client, str, Headers], Awaitable[Ack]]
ORIGINALS: dict[str, Headers] = {"bare": None, "headed": {"tenant": "acme", "kind": "order", "traceparent": "1"}}
EQUALS: dict[str, Headers] = {"bare": {"tracestate": "2"}, "headed": {"kind": "order", "tenant": "acme"}}
OTHERS: dict[str, list[Headers]] = {
    "bare": [{"tenant": "acme"}],
    "headed": [{"tenant": "acme"}, {"tenant": "other", "kind": "order"}],
}


def by_send(client: Client, key: str, headers: Headers) -> Awaitable[Ack]:
    return client.send("s", b"same", key=key, headers=headers)


async def by_batch(client: Client, key: str, headers: Headers) -> Ack:
    return (await client.send_batch("s", [b"first", b"same"], key=key, headers=[None, headers]))[1]


@pytest.mark.parametrize("send", [by_send, by_batch])
@pytest.mark.parametrize("is_cached", [True, False])
@in_system
async def test_only_a_repeat_with_equal_headers_is_a_duplicate(system: System, send: Send, is_cached: bool) -> None:
    seqs = {key: (await send(system.client, key, headers)).seq for key, headers in ORIGINALS.items()}
    await system.client.replace("s", seqs["headed"], b"edited")
    if not is_cached:
        await system.take_over()
    async with system.new_client() as client:
        for key, seq in seqs.items():
            for headers in OTHERS[key]:
                with pytest.raises(ConflictingKey):
                    await send(client, key, headers)
            ack = await send(client, key, EQUALS[key])
            assert (ack.seq, ack.duplicate) == (seq, True)
            assert (await send(client, key, None)).seq == seq, "a repeat without headers loses none"
        assert await client.heads(["s"]) == {"s": seqs["headed"]}


@pytest.mark.part("programs")
@in_system
async def test_each_of_many_repeats_is_compared_with_its_own_original(system: System) -> None:
    def post(client: Client, k: int, kind: str) -> Awaitable[Ack]:
        return client.post("s", b"same", sender=f"user-{k % 3}", key=f"key-{k}", headers={"kind": kind})

    await asyncio.gather(*(post(system.client, k, str(k)) for k in range(200)))
    await system.client.trim("s", before=11)
    await system.client.erase("s", 51)
    await system.take_over()
    repeated, changed = [k for k in reversed(range(200)) if k % 30], {5, 11, 50, 51, 149, 199}
    async with system.new_client() as client:
        posts = [post(client, k, "other" if k in changed else str(k)) for k in repeated]
        outcomes = await asyncio.gather(*posts, return_exceptions=True)
    found = {k: one.seq if isinstance(one, Ack) else type(one) for k, one in zip(repeated, outcomes, strict=True)}
    assert found == {k: k + 1 for k in repeated} | dict.fromkeys([11, 51, 149, 199], ConflictingKey)


@pytest.mark.parametrize("send", [by_send, by_batch])
@pytest.mark.parametrize("is_erased", [True, False])
@in_system
async def test_a_repeat_is_a_duplicate_after_its_headers_are_gone(system: System, send: Send, is_erased: bool) -> None:
    seq = (await send(system.client, "k", ORIGINALS["headed"])).seq
    await (system.client.erase("s", seq) if is_erased else system.client.trim("s", before=seq + 1))
    await system.take_over()
    async with system.new_client() as client:
        assert (await send(client, "k", ORIGINALS["headed"])).seq == seq
