"""No view shows a secret of a call, whether Python, HTTP or the command line has made it."""

import asyncio
import json
from dataclasses import dataclass, field

import msgpack
import pytest
from pydantic import BaseModel, Secret, SecretBytes, SecretStr

from asgi import AsgiRequest
from in_process_system import in_system
from trilogue import App, Context
from trilogue.cli.operations import actor_calls
from trilogue.cluster.gateway import Gateway
from trilogue.commits.calls.readable import call_json, call_text

app = App("vault")
MASK = "**********"
seen: list[list[object]] = []


class Card(BaseModel):
    holder: str
    number: Secret[int]
    codes: dict[str, SecretStr | None]


@app.actor
@dataclass
class Vault:
    cards: list[Card] = field(default_factory=list)

    async def put(
        self, ctx: Context, word: SecretStr, key: SecretBytes, card: Card, spare: Secret[dict[str, str]], pad: str
    ) -> SecretStr:
        seen.append([word.get_secret_value(), key.get_secret_value(), card.number.get_secret_value(), spare.get_secret_value()])
        self.cards.append(card)
        return await ctx.actor(Vault, "child").echo(await ctx.once("copy", lambda: word))

    async def unlock(self, ctx: Context) -> int:
        word = await ctx.receive("word", SecretStr)
        await ctx.receive("note", str)
        return len(word.get_secret_value()) + (await ctx.receive("card", Card)).number.get_secret_value() % 10

    def echo(self, word: SecretStr) -> SecretStr:
        return word


CARD = {"holder": "ann", "number": 7391473914, "codes": {"cvc": "sesame-cvc", "pin": None}}
ARGUMENTS = {"word": "sesame-word", "key": "sesame-key", "card": CARD, "spare": {"street": "sesame"}, "pad": "x" * 5_000}
SHOWN = {"word": MASK, "key": MASK, "spare": MASK, "pad": ARGUMENTS["pad"]}
SHOWN["card"] = {"holder": "ann", "number": MASK, "codes": {"cvc": MASK, "pin": None}}


async def opened(system):
    await (gateway := Gateway(client=system.new_client)).open()
    return gateway


@pytest.mark.part("web")
@in_system
async def test_every_view_masks_the_secrets_that_the_method_gets_whole(system):
    seen.clear()
    card, word, home = Card.model_validate(CARD), SecretStr("sesame-word"), {"street": "sesame"}
    async with system.working(app):
        gateway = await opened(system)
        assert (
            await system.client.actor(Vault, "a").put(word, SecretBytes(b"sesame-key"), card, Secret(home), "x" * 5_000) == word
        )
        assert (await AsgiRequest(gateway, "POST", "actor/Vault/a/put", ARGUMENTS)).json == MASK
        wanted = actor_calls.CommandLineCall("Vault", "a", "put", [json.dumps(ARGUMENTS)])
        assert (await actor_calls.call(system.known, wanted, 10))["result"] == MASK
        assert seen == [["sesame-word", b"sesame-key", 7391473914, home]] * 3

        bodies = await system.bodies("Vault/a")
        assert [json.loads(call_json(body))["arguments"] for body in bodies] == [SHOWN] * 3
        views = [*map(call_text, bodies), json.dumps(await actor_calls.state(system.known, "Vault/a", None, None))]
        paths = [f"result/Vault/a/{seq}" for seq in (1, 2, 3)] + ["/console/api/state?class=Vault&id=a"]
        for actor in ("a", "child"):
            paths += [f"/console/api/timeline?class=Vault&id={actor}", f"/console/api/messages?session=Vault/{actor}"]
        views += [(await AsgiRequest(gateway, "GET", path)).body.decode() for path in paths]
        await gateway.close()
    assert [view for view in views if "sesame" in view or "73914" in view or MASK not in view] == []


@pytest.mark.part("web")
@in_system
async def test_the_state_and_the_calls_that_were_stored_without_marks_are_masked_by_the_class(system):
    arguments = SecretStr("sesame-word"), SecretBytes(b"sesame-key"), Card.model_validate(CARD), Secret({"a": "sesame"}), "pad"
    async with system.working(app):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("trilogue.values.encoder.marks_for", lambda _: {})
            await system.client.actor(Vault, "a").put(*arguments)
        assert "sesame" in call_text((await system.bodies("Vault/a"))[0])
        assert (await actor_calls.state(system.known, "Vault/a", None, None))["state"] == {"cards": [SHOWN["card"]]}
        [entry] = (await actor_calls.timeline(system.known, "Vault", "a", None, 5))["entries"]
        assert {name: one["json"] for name, one in entry["arguments"].items()} == {**SHOWN, "pad": "pad"}
        assert entry["result"] == {"json": MASK}
        gateway = await opened(system)
        paths = (
            "state?class=Vault&id=a",
            "state?class=Vault&id=a&whole=1",
            "messages?session=Vault/a",
            "timeline?class=Vault&id=a",
        )
        views = [(await AsgiRequest(gateway, "GET", f"/console/api/{path}")).body.decode() for path in paths]
        await gateway.close()
    assert [view for view in views if "sesame-cvc" in view or "73914" in view or MASK not in view] == []


@in_system
async def test_a_call_that_was_stored_without_marks_is_recognized_when_it_is_repeated(system):
    stored = msgpack.packb([1, "echo", {"word": '"sesame"'}, True, None])
    async with system.working(app):
        gateway = await opened(system)
        for is_gone in (False, True):
            ack = await system.client.send("Vault/a", stored, key=str(is_gone))
            assert (await AsgiRequest(gateway, "GET", f"result/Vault/a/{ack.seq}")).json == MASK
            if is_gone:
                await system.client.trim("Vault/a", before=ack.seq + 1)
            headers = {"idempotency_key": is_gone, "prefer": "respond-async"}
            assert (await AsgiRequest(gateway, "POST", "actor/Vault/a/echo", {"word": "sesame"}, **headers)).json[
                "seq"
            ] == ack.seq
        await gateway.close()


@pytest.mark.part("web")
@in_system
async def test_a_signal_for_a_secret_is_masked_before_and_after_it_is_received(system):
    async with system.working(app):
        gateway = await opened(system)
        handle = await system.client.actor(Vault, "a").unlock.start()
        views = []
        for name, value in ("card", CARD), ("word", "sesame"), ("note", "plain"):
            assert (
                await AsgiRequest(gateway, "POST", f"result/Vault/a/1/signals/{name}", json.dumps(value).encode())
            ).status < 300
            await asyncio.sleep(1)
            views.append((await AsgiRequest(gateway, "GET", "/console/api/timeline?class=Vault&id=a")).body.decode())
        assert await handle.result() == 10
        await gateway.close()
    assert [view for view in views if "sesame" in view or "73914" in view or MASK not in view] == []
    assert "plain" in views[-1]
