"""A renamed field, class or app stops loudly, and one line says what it means."""

from dataclasses import dataclass, field, make_dataclass

import pydantic
import pytest

from trilogue import App, CallFailed, DurableList
from trilogue.actors.protocol.errors import UsageError
from trilogue.durable.management import operator_commands
from trilogue.testing import HandlerFailed, TestSystem

pytestmark = pytest.mark.real_clock


@pytest.fixture
def system():
    with TestSystem(partitions=2) as system:
        yield system


def refusal(system, app):
    with pytest.raises(HandlerFailed) as raised:
        system.start(app)
    return str(raised.value)


# ---------------------------------------------------------------------- fields


def purse(kind, name, *, migrate=None, extra=()):
    namespace = {"__migrate__": staticmethod(migrate)} if migrate else {}
    if kind == "dataclass":
        return make_dataclass("Purse", [(one, int, 0) for one in (name, *extra)], namespace=namespace)
    if kind == "serialized":
        namespace["as_text"] = pydantic.field_serializer("tag")(lambda _, tag: str(tag))
    hints = dict.fromkeys((name, "tag", *extra), int)
    return type("Purse", (pydantic.BaseModel,), {"__annotations__": hints, **dict.fromkeys(hints, 0), **namespace})


def bank(cls, name, place):
    app = App("bank")

    def add(self, amount: int) -> int:
        if place == "items" and not self.held:
            self.held.append(cls())
        held = self.held[0] if place == "items" else self.held
        setattr(held, name, getattr(held, name) + amount)
        return getattr(held, name)

    held = (DurableList[cls], field(default_factory=DurableList)) if place == "items" else (cls, field(default_factory=cls))
    return app, app.actor(make_dataclass("Account", [("held", *held)], namespace={"add": add}))


def rename(fields):
    if "euros" in fields:
        fields["balance"] = fields.pop("euros")
    return fields


@pytest.mark.sampled("programs")
@pytest.mark.parametrize("place", ["field", "items"])
@pytest.mark.parametrize("kind", ["dataclass", "model", "serialized"])
def test_a_renamed_field_needs_its_migration(system, kind, place):
    def add(name, **options):
        app, account = bank(purse(kind, name, **options), name, place)
        system.start(app)
        return system.client.actor(account, "ann").add(100)

    assert add("euros") == 100
    assert add("euros", extra=["new"]) == 200
    assert add("euros") == 300  # A rollback.
    for unrelated in None, lambda fields: fields:
        with pytest.raises(CallFailed, match=r"stored 'euros'.*its 'balance'.*Purse.__migrate__"):
            add("balance", migrate=unrelated, extra=["new"])
    assert add("balance", migrate=rename) == 400


def test_a_one_way_call_waits_for_the_migration_of_its_actor(system):
    def deposit(name, migrate=None):
        def add(self) -> None:
            setattr(self, name, getattr(self, name) + 100)

        app, namespace = App("bank"), {"add": add, **({"__migrate__": staticmethod(migrate)} if migrate else {})}
        account = app.actor(make_dataclass("Account", [(name, int, 0)], namespace=namespace))
        system.start(app)
        system.client.actor(account, "ann").add.send()
        system.settle()
        return app

    system.allow_failures()
    deposit("euros")
    deposit("balance")
    assert [one.is_parked for one in system.failures] == [True]
    assert deposit("balance", rename).state(system.client, "Account/ann", after=3).balance == 300


# ---------------------------------------------------------------------- classes


@dataclass
class Counter:
    count: int = 0

    def add(self) -> int:
        self.count += 1
        return self.count


def shop(*names, app_name="shop", **options):
    app = App(app_name, **options)
    app.on("unused")(lambda event, ctx: None)
    app.classes = {name: app.actor(make_dataclass(name, [], bases=(Counter,))) for name in names}
    return app


def add(system, app, name):
    system.start(app)
    return system.client.actor(app.classes[name], "1").add()


@pytest.mark.part("programs")
def test_a_class_with_actors_must_be_kept_or_retired(system):
    add(system, shop("Account", "Other", "Unused"), "Account")
    for app in shop("Wallet", "Other"), shop("Other"), shop():
        assert 'retired=["Account"]' in refusal(system, app)
    assert add(system, shop("Account", "Other"), "Account") == 2
    assert add(system, shop("Wallet", "Other", retired=["Account"]), "Wallet") == 1
    assert add(system, shop("Wallet", "Other"), "Wallet") == 2
    assert add(system, shop("Account", "Other"), "Account") == 3  # A rollback.


@pytest.mark.parametrize("first", [(), ("Account",)])
def test_a_rollback_may_lack_a_newer_class_but_no_later_deploy_may(system, first):
    system.start(shop(*first))
    add(system, shop(*first, "Gift"), "Gift")
    system.start(shop(*first))
    assert "Gift/1" in refusal(system, shop(*first, "Present"))
    assert add(system, shop(*first, "Gift"), "Gift") == 2


@pytest.mark.parametrize("retired", ["Account", [Counter], 5])
def test_retired_takes_a_list_of_names(retired):
    with pytest.raises(UsageError, match="give a list"):
        App("shop", retired=retired)


# ---------------------------------------------------------------------- apps and patterns


def handlers(name, handled, *patterns, **options):
    app = App(name, **options)
    for pattern in patterns:
        app.on(pattern)(lambda event, ctx: handled.append((name, event.session)))
    return app


def send(system, *sessions):
    for session in sessions:
        system.client.send(session, b"x")
    system.settle()


def remove(system, app):
    async def work():
        async with system.async_client() as client:
            await operator_commands.remove(client, app.group.name)

    system.stop(app)
    system._wait(work())


def test_apps_handle_waiting_messages_that_no_app_has_handled(system):
    handled = []
    send(system, "order-1", "mail-1")
    system.start(handlers("orders", handled, "order-*"))
    system.settle()
    system.start(handlers("mails", handled, "mail-*"))
    system.settle()
    assert handled == [("orders", "order-1"), ("mails", "mail-1")]


@pytest.mark.sampled("programs")
@pytest.mark.parametrize(("begin", "again"), [("first", 1), ("now", 0)])
@pytest.mark.parametrize(("name", "removes"), [("billing", False), ("billing", True), ("shop", True)])
@pytest.mark.parametrize("pattern", ["order-*", "order-1"])
def test_a_new_app_must_say_whether_it_repeats_handled_messages(system, pattern, name, removes, begin, again):
    handled = []
    system.start(old := handlers("shop", handled, pattern))
    send(system, "order-1")
    if removes:
        remove(system, old)
    assert f'begin="{begin}"' in refusal(system, handlers(name, handled, pattern))
    system.start(handlers(name, handled, pattern, begin=begin))
    system.settle()
    system.start(handlers(name, handled, pattern))
    system.settle()
    assert len(handled) == 1 + again


def test_a_class_of_a_removed_app_does_not_repeat_its_calls_in_another_app(system):
    add(system, old := shop("Account"), "Account")
    system.start(shop(app_name="bank", begin="now"))
    remove(system, old)
    assert "backfill=['Account/*']" in refusal(system, shop("Account", app_name="bank", begin="first"))


def test_a_new_class_takes_the_calls_that_wait_for_it(system):
    system.start(shop("Account"), shop(app_name="other"))
    new = shop("Account", "Gift")
    system.client.actor(new.classes["Gift"], "1").add.send()
    assert add(system, new, "Gift") == 2


def test_a_new_pattern_must_ask_for_its_past_messages(system):
    handled = []
    system.start(handlers("shop", handled, "order-*", begin="first"))
    send(system, "order-1", "user-1", "cart-1")
    assert "'user-1'" in refusal(system, handlers("shop", handled, "order-*", "user-*", begin="first"))
    assert "backfill=['*']" in refusal(system, handlers("shop", handled, "*"))
    system.start(handlers("shop", handled, "order-*", "user-*", backfill=["user-*"]))
    system.settle()
    assert "'cart-1'" in refusal(system, handlers("shop", handled, "order-*", "user-*", "cart-*", backfill=["user-*"]))
    assert handled == [("shop", "order-1"), ("shop", "user-1")]


@pytest.mark.part("programs")
def test_a_pattern_that_has_run_before_is_not_new_after_a_rollback(system):
    handled = []
    old, new = handlers("shop", handled, "order-*"), handlers("shop", handled, "order-*", "user-*")
    for app in old, new, old:
        system.start(app)
        system.advance(days=8)
    send(system, "user-1")
    system.start(new)
    system.settle()
    assert handled == [("shop", "user-1")]
