"""Connection attempts on uvloop's real sockets."""

import asyncio
import socket

import uvloop

from trilogue.actors.net.dialling import connect
from trilogue.actors.protocol.limits import Limits

LIMITS = Limits(handshake_timeout_ms=200)


def test_a_connection_attempt_that_is_cancelled_at_any_step_logs_no_error() -> None:
    async def cancel_attempts(address: str) -> list[str]:
        errors: list[str] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context["message"]))
        for steps in range(10):
            attempt = asyncio.create_task(connect(address, "token", on_message=print, on_closed=print, limits=LIMITS))
            for _ in range(steps):
                await asyncio.sleep(0)
            attempt.cancel()
            await asyncio.gather(attempt, return_exceptions=True)
        await asyncio.sleep(2 * LIMITS.handshake_timeout_ms / 1000)  # Timers fire in order, so any leftover one has fired.
        return errors

    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert uvloop.run(cancel_attempts("{}:{}".format(*listener.getsockname()))) == []
