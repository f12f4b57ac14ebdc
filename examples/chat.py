"""A chat room. Alice writes, Bob answers live, and Carol catches up afterwards.

    python examples/chat.py

Run it again: the room continues its numbers, and Carol gets only the messages that she has not seen.
"""

import asyncio

from trilogue import Client, launch

ROOM = "kitchen"  # A room is a session. Its first message creates it.


async def talk() -> int:
    """Let Alice and Bob talk, and return the seq of their last message."""
    async with Client(sender="alice") as alice, Client(sender="bob") as bob:
        earlier = await bob.history(ROOM, last=2)
        for message in earlier:
            print(f"earlier: {message.seq}. {message.sender}: {message.body.decode()}")

        # A subscription delivers each message after this seq once and in order, so none falls between it and the history.
        async with bob.subscribe(ROOM, after=earlier[-1].seq if earlier else 0) as messages:
            await alice.send(ROOM, b"who wants tea?")  # This returns when the message is on disk.
            question = await anext(messages)
            print(f"bob sees: {question.seq}. {question.sender}: {question.body.decode()}")
            return (await bob.send(ROOM, b"me, please")).seq


async def catch_up(last_seq: int) -> None:
    """Show Carol what she has missed. Her cursor is stored in her outbox file, so it outlasts this program."""
    async with (
        Client(sender="carol", outbox="example-data/chat/carol.db") as carol,
        carol.subscribe(ROOM, cursor="shown") as messages,
    ):
        async for message in messages:
            print(f"carol catches up: {message.seq}. {message.sender}: {message.body.decode()}")
            await messages.confirm(message)  # After a crash, she resumes at the first unconfirmed message.
            if message.seq == last_seq:
                break


async def main() -> None:
    await catch_up(await talk())


if __name__ == "__main__":
    with launch(in_process=True, data="example-data/chat/system"):
        asyncio.run(main())
