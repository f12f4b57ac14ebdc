"""A real worker whose dispatchers check their invariants after every input."""

import inspect
from collections.abc import Callable
from typing import Any

from invariants import validate_dispatcher, validate_running
from trilogue.client.commit_io.partition_io import PartitionAccess
from trilogue.durable.workers.rules.dispatcher import Dispatcher
from trilogue.durable.workers.rules.effects import HandledSession
from trilogue.durable.workers.worker import HandlerWorker, _PartitionWorker

# An input is a public method that returns nothing.
INPUTS = [
    name
    for name, method in inspect.getmembers(Dispatcher, inspect.isfunction)
    if not name.startswith("_") and method.__annotations__["return"] == "None"
]


def _validated(name: str) -> Callable[..., None]:
    def give_input(self: Any, *arguments: Any, **options: Any) -> None:
        self.open_inputs += 1
        getattr(Dispatcher, name)(self, *arguments, **options)  # A planted bug may have replaced the method.
        self.open_inputs -= 1
        if not self.open_inputs:  # An input may call another one before it has restored the invariants.
            validate_dispatcher(self)

    return give_input


class _ValidatedPartition(_PartitionWorker):
    _dispatcher_class = type(
        "ValidatedDispatcher", (Dispatcher,), {"open_inputs": 0} | {name: _validated(name) for name in INPUTS}
    )

    def __init__(self, worker: HandlerWorker, access: PartitionAccess) -> None:
        super().__init__(worker, access)
        failed_calls, advance = self._dispatcher.failed_calls, self._dispatcher.failed_calls._advance
        # Each of its inputs ends so.
        failed_calls._advance = lambda handled: (advance(handled), validate_dispatcher(self._dispatcher))

    def still_running(self, handled: HandledSession) -> None:
        validate_running(self._calls)
        super().still_running(handled)


class ValidatedWorker(HandlerWorker):
    """Stops with `InvariantBroken` as soon as a dispatcher's state is inconsistent."""

    def _new_partition(self, access: PartitionAccess) -> _PartitionWorker:
        return _ValidatedPartition(self, access)
