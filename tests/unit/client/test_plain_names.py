"""A name may be an instance of a subclass of `str`. It means the text that it equals, and comes back as a plain `str`."""

import copy
from dataclasses import dataclass, field
from enum import Enum

import numpy as np
import pytest

from trilogue import App, Context, Event, RetryPolicy, SyncClient
from trilogue.client import Prefix, Rights, new_token
from trilogue.durable.handlers.keys import step_key
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock


class Disguised(str):
    def __str__(self):
        return "another text"


def member(text):
    return Enum("Role", {"ONE": text}, type=str).ONE


class Numbered(str, Enum):  # noqa: UP042
    """The value of such a member is not its text."""

    def __new__(cls, text):
        made = str.__new__(cls, text)
        made._value_ = len(text)
        return made

    __repr__ = str.__repr__


@pytest.fixture(params=[member, Disguised, np.str_, lambda text: Numbered("Kind", {"ONE": text}).ONE])
def name(request):
    return request.param


def plain(*texts):
    assert {*map(type, texts)} == {str}
    return texts


def test_the_names_of_messages(name):
    with TestSystem() as system, SyncClient(name("bot")) as client:
        sent = {"key": name("key"), "headers": {name("tenant"): name("acme")}}
        acks = [
            client.send(name("room"), b"1", **sent),
            client.send(name("room"), b"1", **sent),
            *client.post_many([(name("room"), b"2")], sender=name("bot"), keys=[name("bulk")]).result(),
            *client.post_many([("room", b"2")], keys=["bulk"]).result(),
            *client.send_batch(name("room"), [b"3"], key=name("batch"), sender=name("bot")),
            *client.send_batch("room", [b"3"], key="batch"),
            client.write(name("room"), b"4", n=1, sender=name("bot")),
        ]
        assert [ack.seq for ack in acks] == [1, 1, 2, 2, 3, 3, 4]
        assert {plain(ack.session, ack.sender) for ack in acks} == {("room", "bot")}
        [ack] = client.post_many([(name("hall"), b"")], sender=[name("ann")], headers=[{name("a"): name("b")}]).result()
        assert plain(ack.session, ack.sender) == ("hall", "ann")
        assert [one.headers for one in system.client.history("hall")] == [{"a": "b"}]

        with client.subscribe(name("room")) as one, client.subscribe({name("room"): 0}) as many:
            read = [client.history(name("room"))[0], next(one), next(many), next(client.sync({name("room"): 0}))]
        with client.follow(name("ro*"), live=False) as followed:
            read.append(next(followed))
        assert {(*plain(one.session, one.sender), *one.headers.items()) for one in read} == {
            ("room", "bot", ("tenant", "acme"))
        }
        assert plain(*client.heads([name("room")])) == ("room",)
        assert [one.session for one in client.sessions(name("*m"), prefix=name("r"), after=name("a"))] == ["room"]
        assert client.table(name("room"))["session"].to_pylist() == ["room"] * 4

        client.replace(name("room"), 1, b"new", sender=name("bot"))
        assert plain(client.edits(name("room"))[0].session) == ("room",)
        assert client.erase_all(name("room"), sent_by=name("bot")) == 4
        assert client.delete(name("room"))
        assert client.forget(name("hall")) == 1


def test_the_names_of_members_and_rights(name):
    with TestSystem() as system:
        client = system.client
        client.send("room", b"1")
        client.grant(name("ann"), name("room"))
        client.read(name("room"), 0, member=name("ann"))
        assert client.grants("ann") == {"room": "write"}
        assert plain(*client.unread_counts(name("ann"), read=[], session=name("room"))) == ("room",)
        client.revoke(name("ann"), name("room"))
        assert client.grants("ann") == {}
        rights = [Rights(text("ann"), read=[text("room"), Prefix(text("hall-"))]) for text in (name, str)]
        assert new_token(system.token, rights[0]) == new_token(system.token, rights[1])


@dataclass
class Desk:
    seen: list[str] = field(default_factory=list)

    async def work(self, ctx: Context) -> list[str]:
        name = NAMES[0]
        await ctx.sleep(name("rest"), 1)
        key = await ctx.once(name("charge"), str, ctx.step_key)
        answer = await ctx.receive(name("answer"), str)
        ctx.send(name("log"), b"", headers={name("a"): name("b")})
        ctx.actor(self).note.schedule(after=100, name=name("own"))("never")
        await ctx.actor(Desk, name("other")).note.options(name=name("call"))("called")
        return [ctx.id, ctx.sender, answer, str(key == step_key(ctx.key, "charge"))]

    def note(self, text: str) -> list[str]:
        self.seen.append(text)
        return self.seen

    def tidy(self, ctx: Context) -> None:
        ctx.actor(self).note.unschedule(name="own")


NAMES = []


def test_the_names_of_apps_actors_steps_signals_and_schedules(name):
    NAMES[:] = [name]
    app = App(name("office"))
    app.actor(name=name("Desk"))(Desk)
    with TestSystem(app) as system, SyncClient(name("ann")) as client:
        desk = client.actor(Desk, name("one"))
        call = desk.work.options(key=name("key")).start()
        call.signal(name("answer"), "yes")
        system.advance(2)
        assert call.result() == desk.work.options(key="key")() == ["one", "ann", "yes", "True"]
        desk.note.schedule(cron=name("@daily"), timezone=name("Europe/Paris"), name=name("daily"))("never")
        desk.note.unschedule(name="daily")
        desk.tidy()
        system.advance(days=2)
        assert app.state(client, name("Desk/one")).seen == []
        assert app.state(client, "Desk/other").seen == ["called"]
        assert [(one.sender, one.headers["a"]) for one in client.history("log")] == [("@office/Desk/one", "b")]


def test_the_names_of_patterns_timers_and_dead_letters(name):
    app = App("timers")

    @app.on(name("room-*"), retry=RetryPolicy(attempts=1, dead_letter=name("dead")))
    def handle(event: Event, ctx: Context) -> None:
        if event.timer:
            raise LookupError
        ctx.later(1, name=name("kept"))
        ctx.later(1, name="cancelled")
        assert ctx.cancel(name("cancelled"))

    with TestSystem(app) as system:
        system.allow_failures()
        system.client.send("room-1", b"")
        system.advance(2)
        assert system.client.heads(["dead"]) == {"dead": 1}


def test_a_copy_keeps_the_headers_of_a_message_and_of_an_event():
    app, events = App("copies"), []

    @app.on("room")
    def keep(event: Event, ctx: Context) -> None:
        events.append(event)

    with TestSystem(app) as system:
        system.client.send("room", b"old", headers={"tenant": "acme"})
        system.settle()
        originals = [*events, *system.client.history("room")]
    copies = [copy.replace(one, body=b"new") for one in originals]
    assert [(one.body, one.headers) for one in copies] == [(b"new", {"tenant": "acme"})] * 2
