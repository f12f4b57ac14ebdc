"""A move by export and import carries the grants, and reports what it leaves behind."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import polars
import pytest

from moving import export_to, load, located
from trilogue.actors.protocol.format.stored_kinds import STORED_KINDS
from trilogue.actors.protocol.sequencing.mutations import CREATE, Mutation
from trilogue.client import InvalidImport, Prefix, Rights, new_token
from trilogue.client.client import Client, parts_of
from trilogue.cluster import App, Context
from trilogue.cluster.export import grants
from trilogue.cluster.export.comparison import compare
from trilogue.cluster.export.left_behind import KINDS, kind_of
from trilogue.cluster.export.target import ExportTarget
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


def format_of(place: Path) -> int:
    return json.loads(ExportTarget.open(str(place)).read("partition=00000/_trilogue.parquet"))["trilogue_export"]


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


def test_grants_and_their_later_changes_move(old, new, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(grants, "FILE_GRANTS", 2)
    old.client.actor(Door, "front").admit("zoë~")
    old.settle()
    new.client.grant("bob", "own")
    assert export_to(old, tmp_path)["grants"] == 3
    assert format_of(tmp_path) == 5
    assert polars.read_parquet(tmp_path).height == 2
    assert (load(new, tmp_path, dry_run=True).grants, new.client.grants("zoë~")) == (3, {})
    assert [load(new, tmp_path).grants for _ in range(2)] == [3, 0]
    assert new.client.grants("bob") == {"news": "read", "own": "write", "tea": "write"}
    assert new.client.grants("zoë~") == {"tea": "write"}
    old.client.revoke("bob", "tea")
    old.client.grant("bob", "news")
    old.client.forget("$trilogue/grants/zoë~~")
    export_to(old, tmp_path)
    assert load(new, tmp_path).grants == 3
    assert (new.client.grants("bob"), new.client.grants("zoë~")) == ({"news": "write", "own": "write"}, {})
    assert len([*tmp_path.glob("*/_grants*")]) == 2


@pytest.mark.parametrize("forgets", [False, True])
def test_no_import_undoes_a_revocation_in_the_new_system(old, new, tmp_path, forgets) -> None:
    export_to(old, tmp_path / "first")
    load(new, tmp_path / "first")
    if forgets:
        new.client.forget("$trilogue/grants/bob~")
    else:
        new.client.revoke("bob", "tea")
        new.client.revoke("bob", "news")
    old.client.grant("bob", "news")
    old.client.grant("bob", "later")
    export_to(old, tmp_path / "second")
    for place in ("first", "second", "first", "second"):
        assert any("revocations" in note and "'bob'" in note for note in load(new, tmp_path / place).notes)
    assert new.client.grants("bob") == {"later": "write"}


def test_an_older_export_undoes_no_imported_revocation(old, new, tmp_path) -> None:
    old.client.grant("eve", "tea")
    export_to(old, tmp_path / "first")
    load(new, tmp_path / "first")
    old.client.revoke("bob", "tea")
    old.client.forget("$trilogue/grants/eve~")
    export_to(old, tmp_path / "second")
    assert any("not in this export" in note and "'eve'" in note for note in load(new, tmp_path / "second").notes)
    load(new, tmp_path / "first")
    assert new.client.grants("bob") == {"news": "read"}


def test_a_selection_moves_only_its_own_grants(old, new, tmp_path) -> None:
    assert export_to(old, tmp_path / "tea", "t*")["left_behind"]["grants"] == 1
    assert load(new, tmp_path / "tea", exclude=["tea"]).left_behind["grants"] == 2
    assert new.client.grants("bob") == {}
    export_to(old, tmp_path / "news", "news")
    assert [load(new, tmp_path / place).grants for place in ("tea", "news")] == [1, 1]
    assert new.client.grants("bob") == {"news": "read", "tea": "write"}
    assert export_to(old, tmp_path / "tea", "news")["grants"] == 2


def test_a_system_does_not_get_back_its_own_revoked_grants(old, tmp_path) -> None:
    export_to(old, tmp_path)
    old.client.revoke("bob", "tea")
    assert load(old, tmp_path).left_behind["grants"] == 2
    assert old.client.grants("bob") == {"news": "read"}


def test_an_export_without_current_grants_says_so(old, new, tmp_path) -> None:
    token = new_token(old.token, Rights("reader", read=[Prefix("")]))
    assert export_to(old, tmp_path, token=token)["grants"] is None
    assert format_of(tmp_path) == 3
    assert "the export has no grants" in load(new, tmp_path).notes[0]
    export_to(old, tmp_path)
    export_to(old, tmp_path, token=token)
    assert "may be outdated" in load(new, tmp_path).notes[0]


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
    page = (Path(__file__).parents[4] / "docs/operate/exports.md").read_text()
    assert [kind for kind in KINDS if f"| `{kind}` |" not in page] == []
