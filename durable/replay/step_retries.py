"""Repeats a step under its own retry policy, within one attempt at its event."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any

from trilogue.durable.replay.attempt import AttemptHost
from trilogue.durable.replay.attempt_timeouts import attempt_timeout
from trilogue.durable.replay.frames import release_frames
from trilogue.durable.replay.step_runs import FailedRun, WorkingStep
from trilogue.durable.retries import RetryPolicy, attempts_allowed_by


async def run_with_retries(
    run: Callable[[], Awaitable[Any]], policy: RetryPolicy, name: str, step: WorkingStep, host: AttemptHost
) -> Any:
    """Return the step's result, or raise the error of its last run, or of one that was cancelled."""
    failures, listener = 0, None
    try:
        while True:
            began_us = host.now_us()
            try:
                async with attempt_timeout(policy.timeout_s, within=step.outer) as limit:
                    try:
                        return await run()
                    finally:
                        if step.cancellations and limit.expired():
                            step.cancellations -= 1
            except Exception as error:
                failures += 1
                if step.is_closed or step.is_being_cancelled:
                    raise
                if any(most is not None and failures >= most for most in (policy.attempts, attempts_allowed_by(error))):
                    raise
                failed = FailedRun(name, failures, began_us, policy.delay_s(failures, random.random()), asyncio.Event())
                listener = listener or host.retry_listener()
                delay = listener.run_failed(failed, error)
                release_frames(error)
            async with delay:
                await await_next_run(failed)
    finally:
        if listener is not None:
            listener.step_ended(name)


async def await_next_run(failed: FailedRun) -> None:
    """Wait until the delay is over, or an operator has ended it. `trilogue.testing` recognises this timer."""
    timer = asyncio.get_running_loop().call_later(failed.delay_s, failed.is_due.set, context=Context())
    try:
        await failed.is_due.wait()
    finally:
        timer.cancel()
