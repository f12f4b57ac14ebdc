"""What the tests of handlers and of calls share. Their loops have a virtual clock, so waiting costs no time."""

import asyncio


def now():
    return asyncio.get_running_loop().time()


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def handled(system, app, *bodies, session="s"):
    """Send the messages, and return the session's state after them."""
    acks = await asyncio.gather(*(system.client.post(session, body) for body in bodies))
    return await app.state(system.client, session, after=acks[-1])
