"""Orders without steps, which count, fail, hang or block their worker."""

import asyncio
import threading
from dataclasses import dataclass

from trilogue import App


def new_app():
    """Return the app "shop", to which a test may add, its class, and an event that ends all slow calls."""
    app, released = App("shop"), threading.Event()

    async def block():
        released.wait()

    @app.actor
    @dataclass
    class Order:
        count: int = 0

        def place(self) -> None:
            pass

        def add(self, count: int = 1) -> int:
            self.count += count
            return self.count

        def fail(self) -> None:
            raise KeyError("a bug")

        async def hang(self) -> None:
            while not await asyncio.to_thread(released.wait, 0.1):
                pass

        def block(self) -> None:
            released.wait()

        async def block_in_coroutine(self) -> None:
            await block()

        async def block_in_child_task(self) -> None:
            await asyncio.gather(block())

    return app, Order, released
