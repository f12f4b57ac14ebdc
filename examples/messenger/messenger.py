"""The actors that decide who is in a room, the check of what members write, and the handler that notifies them."""

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from urllib.request import Request, urlopen

from trilogue import App, Client, Context, Event, TerminalError, exposed, read_only
from trilogue.cluster.gateway import Draft

app = App("messenger")
SOON_S = 10  # time to read a message, and for a crashed gateway's members to count as absent
LATE_S = 90  # time for a gateway to notice a phone that has lost its network
CARD_NUMBER = re.compile(r"\b\d{4}(?:[ -]?\d{4}){3}\b")


@app.actor
@dataclass
class Account:
    """One member. It lists the rooms from which a deletion must erase the member's messages."""

    is_open: bool = False
    rooms: set[str] = field(default_factory=set)  # including those that the member has left

    def open(self) -> None:
        self.is_open = True

    def join(self, room: str) -> None:
        if not self.is_open:
            raise TerminalError("there is no such account")
        self.rooms.add(room)

    def close(self) -> list[str]:
        self.is_open = False
        return sorted(self.rooms)

    def forget(self, ctx: Context) -> None:
        ctx.forget()


@app.actor
@dataclass
class Room:
    """The members of the room whose messages are in the session `chat/ID`."""

    exists: bool = False  # stays true when all have left, so that nobody else inherits the messages
    members: list[str] = field(default_factory=list)  # the first is the owner, who may erase the others' messages

    async def create(self, ctx: Context, founder: str) -> bool:
        if not self.exists:
            self.exists = True
            await self._add(ctx, founder)
        return founder in self.members

    @exposed
    async def invite(self, ctx: Context, member: str) -> None:
        if ctx.sender not in self.members:
            raise TerminalError("only members may invite")
        if member not in self.members:
            await self._add(ctx, member)

    @exposed
    def remove(self, ctx: Context, member: str) -> None:
        if ctx.sender not in (member, *self.members[:1]):
            raise TerminalError("only the owner may remove others")
        self.drop(ctx, member)

    def drop(self, ctx: Context, member: str) -> None:
        if member in self.members:
            if self.members[0] == member and self.members[1:]:
                ctx.grant(self.members[1], f"chat/{ctx.id}", moderate=True)
            self.members.remove(member)
            ctx.revoke(member, f"Room/{ctx.id}")
            ctx.revoke(member, f"chat/{ctx.id}")
            ctx.actor(self).changed.send()

    def changed(self) -> None:
        """This call is stored after a change of `members` has committed. Pages notice each new call, and ask for `everyone`."""

    @exposed
    @read_only
    def everyone(self) -> list[str]:
        return self.members

    async def _add(self, ctx: Context, member: str) -> None:
        await ctx.actor(Account, member).join(ctx.id)
        self.members.append(member)
        ctx.grant(member, f"Room/{ctx.id}")
        ctx.grant(member, f"chat/{ctx.id}", moderate=member == self.members[0])
        ctx.actor(self).changed.send()


def moderate(draft: Draft) -> bytes:
    """The gateway calls this before it stores anything that a member writes."""
    if draft.kind in ("signal", "erasure"):  # Of a signal, the page shows only who is typing.
        return draft.body
    match draft.values:
        case [{"text": str(text), **others}] if not others:
            if len(text) > 2000 or not text.strip():
                raise TerminalError("a message has 1 to 2,000 characters")
            if re.search("https?://", text, re.IGNORECASE):
                raise TerminalError("links are not allowed")
            masked = CARD_NUMBER.sub("[card number]", text)
            return draft.body if masked == text else json.dumps({"text": masked}).encode()
    raise TerminalError('a message must be {"text": "…"}')


@app.resource
async def client() -> AsyncIterator[Client]:
    async with Client() as opened:
        yield opened


def push(members: list[str], room: str) -> None:
    """Call your push provider here, with the room as its collapse key, so that a repeated notification shows once."""
    if url := os.environ.get("PUSH_URL"):
        body = json.dumps({"members": members, "room": room}).encode()
        urlopen(Request(url, body, {"Content-Type": "application/json"}), timeout=10).close()
    for member in members:
        print(f"{member} has unread messages in {room}", flush=True)


@app.on("chat/*")
async def notify(event: Event, ctx: Context) -> None:
    if event.timer:
        await ctx.once("push", push_round, ctx.resource(client), ctx.session, int(event.body or 0))
    elif event.headers.get("trilogue-quiet") != "true":
        ctx.later(SOON_S, name=f"soon {event.at_us // (SOON_S * 10**6)}")  # The messages of each period share a timer.
        ctx.later(LATE_S, name="late", body=b"%d" % event.at_us)  # For those who seemed connected at first.


async def push_round(client: Client, chat: str, seen_since_us: int) -> None:
    absent = [one for one in await client.members(chat) if one.unread and not (one.connected or one.muted)]
    if names := [one.name for one in absent if (one.last_seen_us or 0) >= seen_since_us]:
        await asyncio.to_thread(push, names, chat.removeprefix("chat/"))
