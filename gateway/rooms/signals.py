"""`POST /v1/signal/SESSION`: a transient value, such as "is typing", for the session's current readers.

A signal reaches other members, so it needs the right to write, and passes the program's check like a message. Signals above a
member's rate are refused and not queued, because they would be outdated.
"""

import asyncio
from collections import OrderedDict
from typing import Final

from trilogue import wire
from trilogue.actors.protocol.errors import Unavailable
from trilogue.actors.protocol.ids import HIDDEN
from trilogue.actors.protocol.sequencing.mutations import APPEND, Mutation
from trilogue.client.connection.links import Links
from trilogue.client.connection.queries import send_signal
from trilogue.gateway.auth.authentication import AdmittedRequest
from trilogue.gateway.responses import ONE_LINE, RETRY_SOON, HttpResponse, problem, query_of, value_of
from trilogue.gateway.sessions.checks import Checker, Draft
from trilogue.wire import SIGNAL_BYTES_MAX

SIGNALS_PER_S: Final = 10
SIGNALS_AT_ONCE: Final = 30


class SignalRates:
    """Limits each member's signals. It remembers only the members that have sent a signal in the last few seconds. Pure."""

    def __init__(self) -> None:
        self._recovered_s = OrderedDict[str, float]()  # when each member may send a whole burst again, by its last signal

    def admits(self, member: str, now_s: float) -> bool:
        """Return whether the member may send a signal now. If so, count the signal."""
        recovered = self._recovered_s
        while recovered and next(iter(recovered.values())) <= now_s:
            recovered.popitem(last=False)
        owed_s = max(0.0, recovered.get(member, now_s) - now_s)
        if round(owed_s * SIGNALS_PER_S, 6) > SIGNALS_AT_ONCE - 1:
            return False
        recovered[member] = now_s + owed_s + 1 / SIGNALS_PER_S
        recovered.move_to_end(member)
        return True


class SignalRoute:
    def __init__(self, links: Links, checker: Checker | None) -> None:
        self._checker = checker
        self._links = links
        self._rates = SignalRates()

    async def post(self, call: AdmittedRequest) -> HttpResponse:
        session, member, body = call.request.name, call.rights.name, call.request.body
        await call.access.check(Mutation(session, APPEND))
        if session.startswith(HIDDEN):
            return problem(403, "an internal session carries no signals")
        query_of(call.request, ())
        if len(body) > SIGNAL_BYTES_MAX:
            return problem(413, f"a signal has {SIGNAL_BYTES_MAX} bytes at most: send a larger value as a message")
        value_of(body)
        if not self._rates.admits(member, asyncio.get_running_loop().time()):
            return problem(429, f"{member} may send {SIGNALS_PER_S} signals a second: this one was dropped", RETRY_SOON)
        if self._checker is not None:
            body = await self._checker.body_for(Draft(member, session, body.strip(), "signal"))
            if len(body) > SIGNAL_BYTES_MAX:
                return problem(413, f"the application has rewritten the signal to more than {SIGNAL_BYTES_MAX} bytes")
            call.access.check_unchanged()
        try:
            await send_signal(self._links, wire.Signal(session, member, body.translate(ONE_LINE).strip()))
        except Unavailable:
            return problem(503, "the system does not answer, so the signal may be lost", RETRY_SOON)
        return HttpResponse(204)
