"""Imported messages never collide with live senders, and imported calls run again only if an operator asks for it."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilogue.actors.protocol.rights import Rights
from trilogue.client import Client, ImportConflict, SessionParked, UsageError
from trilogue.cluster import App, Context, import_messages, read_only
from trilogue.commits import commit
from trilogue.durable.management import operator_commands
from trilogue.durable.workers.rules import dispatcher
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

EARLIER_ID = "0" * 31 + "1"
bank = App("bank")
shop = App("shop")


@bank.actor
@dataclass
class Account:
    balance: int = 0

    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    def transfer(self, ctx: Context, to: str, amount: int) -> None:
        self.balance -= amount
        ctx.actor(Account, to).deposit.send(amount)

    def forward(self, ctx: Context, via: str, to: str, amount: int) -> None:
        ctx.actor(Account, via).transfer.send(to, amount)

    async def pay(self, ctx: Context, to: str) -> None:
        await ctx.actor(Account, to).deposit(1)

    @read_only
    def get(self) -> int:
        return self.balance


@shop.on("order")
def order(event, ctx) -> None:
    for word in event.body.split():
        ctx.send("mail", word, headers={"word": word.decode()})


@contextmanager
def earlier_release() -> Iterator[None]:
    """Give imported messages and a handler's first sends the sender id that earlier releases gave to both."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trilogue.data_tools.importing.rows.IMPORTED_ID", EARLIER_ID)
        patch.setattr("trilogue.data_tools.importing.rows.imported_id_of", lambda *_: EARLIER_ID)
        patch.setattr(commit, "FIRST_IDENTITY", 1, raising=False)
        patch.setattr(commit, "FORMER_IDENTITY", -1, raising=False)
        patch.setattr(dispatcher, "displaced_writes", lambda *_: [], raising=False)
        yield


def import_mails(folder: Path, *bodies: str) -> tuple[str, ...]:
    rows = (json.dumps({"session": "mail", "sender": "@shop/order", "body": body}) for body in bodies)
    (folder / "rows").write_text("\n".join(rows))
    return import_messages(folder / "rows").notes


def mails_after(system: TestSystem, *orders: bytes) -> list[str]:
    for body in orders:
        system.client.send("order", body)
        system.settle()
    system.settle()
    return [one.body.decode() for one in system.client.history("mail")]


def operate(group: str, session: str, what: operator_commands.Order) -> None:
    async def run() -> None:
        async with Client() as client:
            assert await operator_commands.order(client, group, session, what)

    asyncio.run(run())


@pytest.mark.parametrize("is_earlier", [False, True])
def test_a_handlers_sends_follow_its_imported_ones(tmp_path, is_earlier) -> None:
    with TestSystem() as system:
        if is_earlier:
            with earlier_release():
                import_mails(tmp_path, "a", "b")
        else:
            assert "An app sends them again" in import_mails(tmp_path, "a", "b")[0]
        system.start(shop)
        assert mails_after(system, b"a", b"c") == ["a", "b", "a", "c"]


def test_a_handler_whose_sends_have_begun_to_vanish_recovers(tmp_path) -> None:
    with TestSystem() as system:
        with earlier_release():
            import_mails(tmp_path, "a", "a", "a")
            system.start(shop)
            assert mails_after(system, b"a") == ["a", "a", "a"]
        assert mails_after(system, b"a", b"b") == ["a", "a", "a", "a", "b"]


def test_a_retry_delivers_the_sends_that_imported_messages_have_blocked_once(tmp_path) -> None:
    with TestSystem() as system:
        system.allow_failures()
        with earlier_release():
            import_mails(tmp_path, "a", "b")
            system.start(shop)
            system.client.send("order", b"x y z")
            system.advance(minutes=1)
            assert [one.session for one in system.failures] == ["order"]
        operate("shop", "order", "retry")
        assert mails_after(system) == ["a", "b", "z", "x", "y"]
        system.stop(shop)
        system.start(shop)
        assert mails_after(system, b"w") == ["a", "b", "z", "x", "y", "w"]
        assert all(one.headers == {"word": one.body.decode()} for one in system.client.history("mail", after=2))


def test_other_senders_store_the_bodies_that_were_imported_under_their_names(tmp_path) -> None:
    with TestSystem() as old:
        old.client.send("room", b"x", sender="ann", key="k")
        old.client.send_batch("room", [b"x"], sender="ann", key="batch")
        pq.write_table(old.client.table("room"), tmp_path / "rows")
    with TestSystem() as new:
        import_messages(tmp_path / "rows")
        new.client.send("room", b"x", sender="ann", key="k")
        new.client.send_batch("room", [b"x"], sender="ann", key="batch")
        new.client.write("room", b"x", sender="ann", n=1)
        assert new.client.heads(["room"]) == {"room": 5}


def moved_bank(path: Path, *, is_relayed: bool = False, is_awaited: bool = False, first_seq: int = 1) -> Path:
    with TestSystem(bank) as old:
        ann = old.client.actor(Account, "ann")
        ann.deposit(100)
        ann.transfer("bob", 30)
        if is_relayed:
            ann.forward("bob", "cy", 10)
        if is_awaited:
            ann.pay("bob")
        old.settle()
        tables = [old.client.table(f"Account/{who}", first_seq - 1) for who in ("ann", "bob", "cy")]
        pq.write_table(pa.concat_tables(tables), path)
    return path


def balances(system: TestSystem, *names: str) -> list[int]:
    system.settle()
    return [system.client.actor(Account, who).get() for who in names]


def test_imported_calls_wait_for_an_operator_and_then_send_nothing(tmp_path) -> None:
    path, shown = moved_bank(tmp_path / "rows", is_relayed=True), []
    with TestSystem(bank) as new:
        import_messages(path, progress=lambda line: shown.append((line, new.client.heads(["Account/ann"])["Account/ann"])))
        [(warning, head)] = [one for one in shown if one[0].startswith("warning")]
        assert (warning.endswith("'Account/ann', 'Account/bob', 'Account/cy'"), head) == (True, 0)
        new.settle()
        with pytest.raises(UsageError, match="no state until its imported calls have run"):
            balances(new, "ann")
        with pytest.raises(SessionParked, match="its calls were imported"):
            bank.state(new.client, "Account/ann", after=1)
        for who in ("ann", "bob", "cy"):
            operate("bank", f"Account/{who}", "resume")
        assert balances(new, "ann", "bob", "cy") == [70, 20, 10]
        new.client.actor(Account, "ann").transfer("bob", 30)
        assert balances(new, "ann", "bob") == [40, 50]
        assert import_messages(path).notes == ()


def test_calls_that_an_earlier_release_has_imported_do_not_repeat_their_sends(tmp_path) -> None:
    path = moved_bank(tmp_path / "rows")
    with TestSystem() as new:
        with earlier_release():
            import_messages(path)
        new.start(bank)
        assert balances(new, "ann", "bob") == [70, 30]


@pytest.mark.parametrize("is_earlier", [False, True])
def test_an_actor_whose_first_calls_are_missing_is_named_and_paused(tmp_path, is_earlier) -> None:
    path = moved_bank(tmp_path / "rows", first_seq=2)
    with TestSystem() as new:
        if is_earlier:
            with earlier_release():
                import_messages(path)
        else:
            assert import_messages(path).notes[1].endswith("may build wrong states: 'Account/ann'")
        new.start(bank)
        with pytest.raises(SessionParked, match="without those up to seq 1"):
            bank.state(new.client, "Account/ann", after=2)


@pytest.mark.part("programs")
def test_a_rebuild_stops_before_it_makes_an_awaited_call_again(tmp_path) -> None:
    path = moved_bank(tmp_path / "rows", is_awaited=True)
    with TestSystem(bank) as new:
        new.allow_failures()
        assert import_messages(path).notes[1].endswith("a second time: 'Account/ann'")
        new.settle()
        for who in ("ann", "bob"):
            operate("bank", f"Account/{who}", "resume")
        for try_again in (new.settle, lambda: new.start(bank), lambda: new.retry("Account/ann")):
            try_again()
            assert balances(new, "bob") == [31]
            with pytest.raises(SessionParked, match="would call deposit of 'Account/bob' a second time"):
                bank.state(new.client, "Account/ann", after=3)
        new.retry("Account/ann", anyway=True)
        assert balances(new, "ann", "bob") == [70, 32]


def test_calls_are_not_imported_into_a_forgotten_actor(tmp_path) -> None:
    path = moved_bank(tmp_path / "rows")
    with TestSystem(bank) as new:
        new.client.actor(Account, "ann").deposit(1)
        new.client.forget("Account/ann")
        with pytest.raises(ImportConflict, match="'Account/ann' is a deleted actor"):
            import_messages(path)


def test_a_restricted_token_cannot_pass_a_call_off_as_imported(tmp_path) -> None:
    with TestSystem() as system:
        (tmp_path / "rows").write_text("session,sender,body\nroom,ann,x\n")
        import_messages(tmp_path / "rows")
        [imported] = system.client.history("room")
    for sender_id in (imported.sender_id, f"ann/{EARLIER_ID}"):
        assert "may not send as an import" in Rights("ann", write=("*",)).run_refusal(["room", sender_id, 1, [0], [b""]])
