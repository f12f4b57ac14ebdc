"""The interface between the children of an attempt and the worker that runs it."""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, Protocol

from trilogue.client.calls.caller import Caller
from trilogue.client.calls.early_results import Listening
from trilogue.client.calls.stalls import StallWatchers
from trilogue.commits.calls.call_messages import OutgoingCall
from trilogue.commits.calls.large_values import ValueRef
from trilogue.durable.replay.call_values import CallValues, Send
from trilogue.durable.replay.once import Steps


class StopOutcome(NamedTuple):
    """What has become of a request to stop a call."""

    is_cancelled: bool = False  # True if the call will never begin.
    room_after: int = 0  # If the request must be repeated, the seq of the actor's call whose end makes room for it.


class CalledActors(Protocol):
    """A worker's requests about the actors that its handlers call."""

    @property
    def stall_watchers(self) -> StallWatchers:
        """Those who are told of the stalls of awaited calls."""

    def listen_for(self, call: OutgoingCall) -> Listening | None:
        """Ask for the result of a call that is about to leave (``early_results``)."""

    async def stop(self, call: OutgoingCall, seq: int) -> StopOutcome:
        """Cancel a stored call, or store a stop for it if it has begun."""

    async def ask[T](self, request: Callable[[Caller], Awaitable[T]]) -> T:
        """Make a request with the worker's client, and repeat it until the system responds."""

    async def group_of(self, session: str) -> str | None:
        """Return the group of an actor's class, or None if it has none. Raises `Unavailable`."""


class AwaitingHost(Protocol):
    """The services that a handler call provides to its awaited calls."""

    sends: list[Send]  # The current event's sends that have not left.
    called: CalledActors

    def seed(self) -> str:
        """Return what stands for the event in the causes of its calls."""

    def check_new_call(self, call: OutgoingCall) -> None:
        """Raise `CannotContinue` if the event has already made its calls in another system."""

    def lack_seqs(self) -> None:
        """Raise an error, because the event needs the seq of an earlier call, which its commit does not have."""

    def early_room(self) -> tuple[int, int]:
        """Return how many bytes and how many sends the call's next commit has left, apart from the journal."""

    def send_early(self, sends: Sequence[Send]) -> None:
        """Add these awaited calls to the call's next commit."""

    async def send_calls(self) -> None:
        """Commit the early sends, if there are any. Wait until all awaited calls are stored, and `call_seqs` has them."""

    def outcome_of(self, call: OutgoingCall, seq: int, listening: Listening | None) -> Awaitable[bytes]:
        """Wait for the outcome of a stored call. `listening` is what `listen_for` has returned, if this attempt sent it."""

    def read_outcome(self, call: OutgoingCall, ref: ValueRef) -> Awaitable[bytes | None]:
        """Return the large outcome of a call, or None if it is not stored."""

    def large_values(self) -> CallValues:
        """Return the call's large values."""

    def steps(self) -> Steps:
        """Return the current event's steps."""

    def hold_awaited(self) -> None:
        """Tell all workers that this call has a stop, until it has passed that on."""
