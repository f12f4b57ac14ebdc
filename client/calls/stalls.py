"""What a client does when it learns that a call has a `Stall`. Pure."""

from collections.abc import Callable

from trilogue.actors.protocol.errors import CallStalled
from trilogue.actors.protocol.format.handler_sessions import Stall

type Watcher = Callable[[tuple[str, int], Stall | None], None]


def stalled_error(session: str, seq: int, stall: Stall) -> CallStalled:
    where = "it" if stall.session in ("", session) else f"a call to {stall.session!r}, which it awaits,"
    error = ": ".join(filter(None, (stall.type_name, " ".join(stall.message.split())))) or "an error"
    what = "waits for its running steps" if stall.may_end else "has done work, and is retried or parked"
    text = f"call {seq} to {session!r} is not over: {where} {what} after {error}"
    advice = "Do not make a new call, but ask for this one's result later. See `trilogue handlers status`"
    return CallStalled(f"{text}. {advice}", seq, stall.type_name, stall.message)


class StallWatchers:
    def __init__(self) -> None:
        self._by_call: dict[tuple[str, int], list[Watcher]] = {}

    def add(self, call: tuple[str, int], watcher: Watcher) -> None:
        self._by_call.setdefault(call, []).append(watcher)

    def remove(self, call: tuple[str, int], watcher: Watcher) -> None:
        if len(watchers := self._by_call.pop(call)) > 1:
            watchers.remove(watcher)
            self._by_call[call] = watchers

    def tell(self, call: tuple[str, int], stall: Stall | None) -> None:
        for watcher in self._by_call.get(call, ()):
            watcher(call, stall)
