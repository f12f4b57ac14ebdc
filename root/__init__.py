"""A replicated message log with durable actors. This package has the names that most programs need::

    from trilogue import App, Client, Context

Each is the same object as in `trilogue.client` or `trilogue.cluster`, which also have the less common names. `trilogue.testing`
has the tools for tests. The names are imported on first use, so importing this package loads nothing else.

PYTEST_DONT_REWRITE keeps pytest from warning if a program has imported this package first.
"""

import atexit
import sys
from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "App",
    "Context",
    "Event",
    "RetryPolicy",
    "read_only",
    "retried",
    "exposed",
    "caller_may_signal",
    "signal_queue",
    "DurableList",
    "DurableDict",
    "Client",
    "SyncClient",
    "Message",
    "Ack",
    "Limits",
    "reshare",
    "launch",
    "read_sessions",
    "write_sessions",
    "TrilogueError",
    "TerminalError",
    "CallFailed",
    "CallStalled",
    "CallTimeout",
    "ConflictingRetry",
    "HistoryTrimmed",
    "InvalidRange",
    "UnexpectedSeq",
    "InvalidArguments",
    "NoResult",
]


@atexit.register  # Here, because a pool's parent may import nothing else.
def _fail_for_pools() -> None:
    if "multiprocessing.pool" in sys.modules or "concurrent.futures.process" in sys.modules:
        import_module("trilogue.actors.runtime.lost_posts").fail_for_pools()


if TYPE_CHECKING:
    from trilogue.client import (
        Ack,
        CallFailed,
        CallStalled,
        CallTimeout,
        Client,
        ConflictingRetry,
        DurableDict,
        DurableList,
        HistoryTrimmed,
        InvalidArguments,
        InvalidRange,
        Limits,
        Message,
        NoResult,
        SyncClient,
        TerminalError,
        TrilogueError,
        UnexpectedSeq,
        reshare,
    )
    from trilogue.cluster import (
        App,
        Context,
        Event,
        RetryPolicy,
        caller_may_signal,
        exposed,
        launch,
        read_only,
        read_sessions,
        retried,
        signal_queue,
        write_sessions,
    )
else:  # A type checker that saw `__getattr__` would accept every misspelt name.

    def __getattr__(name: str) -> object:
        if name not in __all__:
            advice = "less common names are imported from trilogue.client, trilogue.cluster and trilogue.testing"
            # `from trilogue import …` would drop the text of an `AttributeError`. A name in lower case may be a subpackage.
            if name[:1].isupper() and sys._getframe(1).f_code.co_name == "_handle_fromlist":
                raise ImportError(f"cannot import name {name!r} from {__name__!r}: {advice}", name=__name__)
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}: {advice}")
        cluster = import_module("trilogue.cluster")
        return getattr(cluster if name in cluster.__all__ else import_module("trilogue.client"), name)

    def __dir__() -> list[str]:
        return [*globals(), *__all__]
