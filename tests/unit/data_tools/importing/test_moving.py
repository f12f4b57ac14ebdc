"""A move by export and import carries the grants, and reports what it leaves behind."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import polars
import pytest

from bounded_system import give_clients
from moving import export_to, load, located
from trilogue.actors.protocol.format.stored_kinds import STORED_KINDS
from trilogue.actors.protocol.sequencing.mutations import CREATE, Mutation
from trilogue.client import InvalidImport, Prefix, Rights, new_token
from trilogue.client.client import Client, parts_of
from trilogue.cluster import App, Context
from trilogue.data_tools.export.comparison import compare
from trilogue.data_tools.export.survey import KINDS, kind_of
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

app = App("rooms")


@app.actor
@dataclass
class Door:
    opened: int = 0

    def admit(self, ctx: Context, member: str) -> None:
        self.opened += 1
        ctx.grant(member, "tea")


@pytest.fixture
def old() -> Iterator[TestSystem]:
    with TestSystem(app, partitions=2) as system:
        system.client.send("tea", b"hello")
        system.client.grant("bob", "tea")
        system.client.grant("bob", "news", write=False)
        yield system


@pytest.fixture
def new(old) -> Iterator[TestSystem]:
    with TestSystem(partitions=3) as system:
        yield system


@pytest.mark.part("programs")
def test_the_last_round_gives_the_grants_once(old, new, tmp_path, monkeypatch) -> None:
    give_clients(monkeypatch, export_file_items_max=2)
    old.client.actor(Door, "front").admit("zoë~")
    old.settle()
    assert export_to(old, tmp_path)["grants"] == 3
    assert polars.read_parquet(tmp_path).height == 2
    assert (load(new, tmp_path).grants, new.client.grants("bob")) == (0, {})
    old.client.revoke("bob", "tea")
    old.client.grant("bob", "news")
    old.stop(app)
    export_to(old, tmp_path, last=True)
    assert (load(new, tmp_path, dry_run=True).grants, new.client.grants("zoë~")) == (2, {})
    assert load(new, tmp_path).grants == 2
    assert (new.client.grants("bob"), new.client.grants("zoë~")) == ({"news": "write"}, {"tea": "write"})
    new.client.revoke("bob", "news")
    assert (load(new, tmp_path).grants, new.client.grants("bob")) == (0, {})


@pytest.mark.part("programs")
def test_a_grant_that_hides_the_past_still_does_after_a_move(old, new, tmp_path) -> None:
    export_to(old, tmp_path)
    old.client.grant("bob", "tea", after=1)
    assert [one["kind"] for one in asyncio.run(compare(located(old), str(tmp_path), mock.Mock()))["problems"]] == ["revoked"]
    export_to(old, tmp_path)
    load(new, tmp_path, source_stopped=True)
    assert new.client.grants("bob") == {"news": "read", "tea": {"level": "write", "after": 1}}


@pytest.mark.part("programs")
def test_a_selection_moves_only_its_own_grants(old, new, tmp_path) -> None:
    assert export_to(old, tmp_path, "t*")["left_behind"]["grants"] == 1
    assert load(new, tmp_path, exclude=["tea"], dry_run=True).left_behind["grants"] == 2
    load(new, tmp_path, source_stopped=True)
    assert new.client.grants("bob") == {"tea": "write"}


def test_a_system_does_not_get_back_its_own_revoked_grants(old, tmp_path) -> None:
    export_to(old, tmp_path)
    old.client.revoke("bob", "tea")
    assert load(old, tmp_path).left_behind["grants"] == 2
    assert old.client.grants("bob") == {"news": "read"}


@pytest.mark.part("programs")
def test_the_export_of_a_restricted_token_has_only_messages(old, new, tmp_path) -> None:
    assert export_to(old, tmp_path, token=new_token(old.token, Rights("reader", read=[Prefix("")])))["grants"] is None
    assert (load(new, tmp_path).move, new.client.send("tea", b"live").seq) == ("", 2)


@pytest.mark.part("programs")
def test_verify_finds_revocations_and_a_lost_file_which_the_next_run_repairs(old, new, tmp_path) -> None:
    def problems() -> list[str]:
        return [one["kind"] for one in asyncio.run(compare(located(old), str(tmp_path), mock.Mock()))["problems"]]

    export_to(old, tmp_path)
    old.client.grant("bob", "news")
    assert problems() == []
    old.client.grant("bob", "tea", write=False)
    assert problems() == ["revoked"]
    next(tmp_path.glob("*/_grants*")).unlink()
    assert problems() == ["missing"]
    with pytest.raises(InvalidImport, match="has the grants"):
        load(new, tmp_path)
    assert new.client.history("tea") == []
    assert "exported again" in export_to(old, tmp_path)["warnings"][0]
    assert problems() == []


async def create_closed(system: TestSystem, session: str) -> None:
    async with Client(address=system.address, token=system.token) as client:
        await parts_of(client).mutations.create(
            Mutation(session, CREATE, body=b"x", content_type="text/plain", closes=True), "ann"
        )


@pytest.mark.part("programs")
def test_both_reports_count_what_stays_behind(old, new, tmp_path) -> None:
    for door in ("front", "back"):
        old.client.actor(Door, door).admit("bob")
    old.client.read("tea", 1, member="bob")
    asyncio.run(create_closed(old, "log"))
    old.settle()
    left = export_to(old, tmp_path / "all")["left_behind"]
    assert left.keys() & {"states", "other", "read_positions", "grants", "content_types", "closed"} == set()
    assert load(new, tmp_path / "all").left_behind == left
    assert load(new, tmp_path / "all", exclude=["Door/*"]).left_behind == left | {"states": 2}
    left = export_to(old, tmp_path / "one", "Door/front")["left_behind"]
    assert (left["read_positions"], left["grants"]) == (1, 2)


def test_every_kind_of_internal_session_is_described() -> None:
    assert kind_of("$trilogue/new/a~0") == kind_of("$trilogue/states/g:new/a~0") == "other"
    assert {kind.left_behind for kind in STORED_KINDS} <= KINDS.keys()
    page = (Path(__file__).parents[4] / "docs/reference/json.md").read_text()
    assert [kind for kind in KINDS if f"| `{kind}` |" not in page] == []
