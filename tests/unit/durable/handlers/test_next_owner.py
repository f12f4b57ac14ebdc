"""Nothing of a deleted or forgotten session reaches the next owner of its name, and `delete` drops no state."""

import asyncio
import contextlib
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import count

import pytest

from in_process_system import TOKEN, in_system
from members import holder, keyed_gateway
from trilogue import App, Client, Context
from trilogue.client import Forbidden, NoResult, Rights, UnexpectedSeq, UsageError, new_token
from trilogue.client.direct.mutation_requests import MutationSender

app = App("desks")
seen = []


@app.actor
@dataclass
class Notebook:
    notes: list[str] = field(default_factory=list)

    def add(self, note: str) -> list[str]:
        self.notes.append(note)
        return self.notes


@app.on("desk-*")
async def note(event, ctx: Context):
    seen.append(event.body)
    if event.body == b"timer":
        ctx.later(days=1, name="reminder")
    elif event.body == b"sleep":
        await ctx.sleep("nap", timedelta(days=1))
    elif event.body != b"nothing":
        ctx.state["notes"] = [*ctx.state.get("notes", []), event.body]


@contextlib.asynccontextmanager
async def working(system):
    seen.clear()
    async with system.working(app):
        yield system.client


async def handled(client, session, body):
    await client.send(session, body)
    await asyncio.sleep(3)


@pytest.mark.parametrize(
    ("body", "reason"), [(b"secret", "desks has stored"), (b"timer", "desks has stored"), (b"sleep", "has begun an event")]
)
@in_system
async def test_delete_changes_nothing_if_a_handler_keeps_anything(system, body, reason):
    async with working(system) as client:
        await client.grant("ann", "desk-1")
        await handled(client, "desk-1", body)
        with pytest.raises(UsageError, match=reason):
            await client.delete("desk-1")
        assert [one.body for one in await client.history("desk-1")] == [body]
        assert await client.grants("ann") == {"desk-1": "write"}


@pytest.mark.part("programs")
@in_system
async def test_over_http_only_a_request_to_forget_removes_a_state(system):
    async with working(system) as client, keyed_gateway(system.new_client) as gateway:
        notebook = client.actor(Notebook, "a")
        await notebook.add("secret")
        await handled(client, "desk-1", b"secret")
        names = ["Notebook/a", "desk-1"]
        admin = holder(gateway, "admin", read=names, write=names, trim=names)
        for name in names:
            refused = await admin("DELETE", f"stream/{name}")
            assert (refused.status, b"?forget=true" in refused.body) == (400, True)
            assert (await admin("DELETE", f"stream/{name}?forget=yes")).status == 400
            writer = holder(gateway, "ann", read=names, write=names)
            assert (await writer("DELETE", f"stream/{name}?forget=true")).status == 403
            assert (await admin("DELETE", f"stream/{name}?forget=true")).status == 204
        assert await notebook.add("mine") == ["mine"]
        await handled(client, "desk-1", b"mine")
        assert await app.state(client, "desk-1") == {"notes": [b"mine"]}


@in_system
async def test_a_restricted_token_deletes_only_sessions_that_no_app_handles(system):
    async with working(system) as client:
        for name in "desk-1", "plain":
            await client.grant("ann", name)
            await handled(client, name, b"secret")
        token = new_token(TOKEN, Rights("admin", trim=["desk-1", "plain"]))
        async with Client("admin", address=",".join(system.known.addresses), token=token) as restricted:
            with pytest.raises(Forbidden, match="an app may keep a state"):
                await restricted.delete("desk-1")
            assert await restricted.delete("plain")
        assert await client.grants("ann") == {"desk-1": "write"}


@in_system
async def test_a_handler_that_is_at_work_builds_no_state_from_deleted_messages(system):
    slow, has_begun, may_end = App("slow"), asyncio.Event(), asyncio.Event()

    @slow.on("desk-*")
    async def keep(event, ctx):
        has_begun.set()
        await may_end.wait()
        ctx.state[event.body.decode()] = True

    async with system.working(slow):
        await system.client.send("desk-1", b"secret")
        await has_begun.wait()
        assert await system.client.delete("desk-1")
        may_end.set()
        await handled(system.client, "desk-1", b"mine")
        assert await slow.state(system.client, "desk-1") == {"mine": True}


@pytest.mark.part("programs")
@in_system
async def test_a_conditional_deletion_that_is_overtaken_skips_no_message(system):
    once = MutationSender.once

    async def overtaken(self, mutation, *arguments):
        if mutation.session == "desk-1":
            await system.client.send("desk-1", b"late")
        return await once(self, mutation, *arguments)

    async with working(system) as client:
        await handled(client, "desk-1", b"nothing")
        with pytest.MonkeyPatch.context() as patch, pytest.raises(UnexpectedSeq):  # noqa: PT012
            patch.setattr(MutationSender, "once", overtaken)
            await client.delete("desk-1", expected_seq=1)
        await asyncio.sleep(5)
        assert seen == [b"nothing", b"late"]


class Killed(BaseException):
    pass


@pytest.mark.part("programs")
@pytest.mark.parametrize("command", ["forget", "delete"])
@in_system
async def test_a_removal_that_is_killed_at_any_request_leaves_nothing_behind_a_deleted_session(system, command):
    async with working(system) as client:
        task = asyncio.current_task()
        for moment in count():
            name = f"Notebook/{moment}" if command == "forget" else f"desk-{moment}"
            notebook = client.actor(Notebook, str(moment))
            if command == "forget":
                call = await notebook.add.start("secret" * 1000)  # A result of this size is stored beside the commit.
                await call.result()
                await notebook.add("more")
            else:
                await handled(client, name, b"nothing")
            ask, requests = MutationSender._ask, count()

            async def ask_until_killed(self, *arguments, ask=ask, requests=requests, moment=moment):
                result = await ask(self, *arguments)
                if asyncio.current_task() is task and next(requests) == moment:
                    raise Killed
                return result

            with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
                patch.setattr(MutationSender, "_ask", ask_until_killed)
                await getattr(client, command)(name)
                break
            if command == "forget" and not await client.history(name, last=1):
                with pytest.raises((NoResult, TimeoutError)):
                    await (await notebook.add.handle(call.seq)).result(timeout_s=1)
            await getattr(client, command)(name)
            if command == "forget":
                assert await notebook.add("mine") == ["mine"]
            else:
                await handled(client, name, b"mine")
                assert await app.state(client, name) == {"notes": [b"mine"]}
        assert moment > (5 if command == "forget" else 0)
