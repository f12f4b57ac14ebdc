"""A thread that ends only with its process.

A child process that asks Linux to kill it with its parent is killed as soon as the *thread* that created it ends (prctl(2),
`PR_SET_PDEATHSIG`). Ray's processes ask for that.
"""

import functools
import os
import threading
from collections.abc import Callable
from contextvars import Context
from queue import SimpleQueue
from typing import Any, Final

from trilogue.durable.workers.calls.step_work import ThreadJob

_NAME: Final = "trilogue-lasting"


def in_lasting_thread(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a wrapper that calls the function in the lasting thread and waits for it. The main thread calls it directly."""

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        if (thread := threading.current_thread()) is threading.main_thread() or thread.name == _NAME:
            return function(*arguments, **options)
        job = ThreadJob(functools.partial(function, *arguments, **options))
        _inbox_of(os.getpid()).put(job)
        job.ended.result()
        return job.take()

    return call


@functools.cache
def _inbox_of(_pid: int) -> SimpleQueue[ThreadJob]:
    """Start the thread. A forked process needs its own."""
    inbox = SimpleQueue[ThreadJob]()
    Context().run(threading.Thread(target=_serve, args=(inbox,), name=_NAME, daemon=True).start)
    return inbox


def _serve(inbox: SimpleQueue[ThreadJob]) -> None:
    while True:
        job = inbox.get()
        job.run()
        job.ended.set_result(None)
        del job
