"""`table` takes names and patterns, and shows calls as JSON."""

import json
from dataclasses import dataclass
from datetime import date

import pandas
import pytest

from in_process_system import in_system
from trilogue import App
from trilogue.client import UsageError
from trilogue.commits.calls.call_messages import CALL, pack_call

app = App("shop")


@app.actor
@dataclass
class Order:
    def place(self, article: str, due: date | None = None) -> None: ...


def rows(table):
    return [*zip(table["session"].to_pylist(), table["seq"].to_pylist(), strict=True)]


async def fill(system):
    await system.client.post_many([(name, b"x") for _ in range(3) for name in ("order-1", "order-2", "order-3", "user-1")])


@pytest.mark.part("core")
@in_system
async def test_each_selected_message_comes_once_and_in_its_sessions_order(system):
    await fill(system)
    await system.divide(4)
    await system.client.trim("order-2", before=3)
    await system.client.delete("order-3")
    orders = [("order-1", 1), ("order-1", 2), ("order-1", 3), ("order-2", 3)]
    for selected in "order-*", ["order-?", "order-1"], ("order-1", "order-2", "order-3"), iter(["order-[12]"]):
        assert sorted(rows(await system.client.table(selected)), key=lambda row: row[0]) == orders
    everything = await system.client.table("*")
    assert (len(everything), everything.schema) == (7, (await system.client.table("user-1")).schema)
    assert rows(await system.client.table("*", limit=5)) == rows(everything)[:5]


@in_system
async def test_a_text_that_selects_nothing_or_has_two_readings_is_refused(system):
    await fill(system)
    await system.client.post_many([("order-[1]", b""), ("why?", b""), ("why?", b"")])
    for selected, error in (
        ("ordre-*", "no session matches 'ordre-\\*'"),
        (["order-1", "order-9"], "no session is named 'order-9'"),
        ([], "empty list"),
        (["order-1", 7], "not int: pass one text"),
        ("order-[1]", "is the name of a session, and a pattern"),
    ):
        with pytest.raises(UsageError, match=error):
            await system.client.table(selected)
    with pytest.raises(UsageError, match="after= is a seq of one session"):
        await system.client.table("order-*", after=1)
    assert rows(await system.client.table("order-[[]1]")) == [("order-[1]", 1)]
    assert rows(await system.client.table("why?", after=1)) == rows(await system.client.table("why?"))[1:] == [("why?", 2)]
    assert not len(await system.client.table("order-9"))


@pytest.mark.part("core")
@in_system
async def test_calls_are_json_whatever_was_stored(system):
    order = system.client.actor(Order, 1)
    await order.place.send("tea ☕", date(2030, 1, 2))
    await order.place.schedule(after=60, name="later")("cake")
    await order.place.send("x" * 20_000_000)
    for body in (
        pack_call(CALL, "a", {"b": '"\\ud800"', "c": "NaN"}, True),
        pack_call(CALL, "a", {"b": b"\xc1"}),
        b"\x95\x01",
        b"",
    ):
        await system.client.send("Order/1", body)
    table = await system.client.table("Order/*")
    assert [text and json.loads(text) for text in table["call"].to_pylist()] == [
        {"kind": "one-way", "method": "place", "arguments": {"article": "tea ☕", "due": "2030-01-02"}},
        {"kind": "schedule", "method": "place", "arguments": {"article": "cake"}, "schedule": "name later, after 1 minute"},
        {"kind": "one-way", "method": "place", "arguments": None},
        {"kind": "call", "method": "a", "arguments": {"b": "\ud800", "c": "NaN"}},
        {"kind": "call", "method": "a", "arguments": None},
        None,
        None,
    ]
    assert table.schema == (await system.client.table("without calls")).schema
    await system.client.erase("Order/1", 1)
    assert (await system.client.table("Order/1"))["call"][0].as_py() is None
    assert len(await system.client.post_many(table.slice(3))) == 4


@in_system
async def test_posting_a_dataframe_names_the_remedy(system):
    with pytest.raises(TypeError, match=r"pass pyarrow.table\(frame\)"):
        await system.client.post_many(pandas.DataFrame({"session": ["a"], "body": [b""]}))


@in_system
async def test_a_limit_gives_the_first_rows_of_the_whole_table(system):
    await system.client.post_many([(f"{kind}-{k:02}", b"x") for k in range(30) for kind in "ab" for _ in range(1 + k % 3)])
    for k in range(0, 30, 2):
        await system.client.trim(f"a-{k:02}", before=2 + k % 3)
    for selected in "a-*", ["b-*", "a-?1", "a-05"]:
        whole = rows(await system.client.table(selected))
        for limit in 1, 2, 7, 29, 200:
            assert rows(await system.client.table(selected, limit=limit)) == whole[:limit]


@in_system
async def test_a_pattern_readers_table_shows_calls_too(system):
    await system.client.actor(Order, "1").place.start("tea")
    async with system.client.follow("Order/*") as reader:
        [call] = (await reader.table())["call"].to_pylist()
    assert json.loads(call)["arguments"] == {"article": "tea"}
