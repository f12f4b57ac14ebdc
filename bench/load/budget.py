"""The disk space that a benchmark may fill. Pure."""

from collections import Counter
from dataclasses import dataclass

from trilogue.actors.protocol.errors import Unavailable, UsageError, counted
from trilogue.bench import limits
from trilogue.cluster.config.placement import machine_of
from trilogue.cluster.status_types import SystemStatus
from trilogue.cluster.terminal import size


@dataclass(frozen=True, slots=True)
class DiskBudget:
    """One copy of the benchmark's messages may take `bytes_max`. `bound` says why."""

    bytes_max: int
    bound: str

    @classmethod
    def of(cls, status: SystemStatus) -> DiskBudget:
        """Return half of the room on the fullest store. The stores of a machine are taken to share one disk.

        A retention limit on the size counts too, because exceeding it would delete other people's messages early.
        """
        copies = max(partition["copies"] for partition in status["partitions"])
        places = {store["name"]: store["url"] or machine_of(store["address"]) for store in status["stores"]}
        sharing, keep_bytes = Counter(places.values()), status["retention"]["keep_bytes"]
        found = []
        for store in status["stores"]:
            name, free_bytes = store["name"], store["disk_bytes_free"]
            if free_bytes is None:
                found.append(cls(limits.UNLIMITED_STORE_BYTES_MAX, f"the bound for {name}, which does not know its free space"))
            else:
                beside = max(1, min(copies, sharing[places[name]]))
                shared = f", divided among {beside} copies" if beside > 1 else ""
                found.append(
                    cls(free_bytes // (2 * beside), f"half of the {size(free_bytes)} that are free for {name}{shared}")
                )
            if keep_bytes:
                left_bytes = max(0, keep_bytes - store["bytes"])
                found.append(cls(left_bytes // 2, f"half of the {size(left_bytes)} that --keep-bytes leaves on {name}"))
        return min(found, key=lambda one: one.bytes_max, default=cls(0, "no store responds"))

    def messages_max(self, body_bytes: int, sessions: int) -> int:
        """Return how many messages with such bodies fit, if they go to at most this many sessions."""
        each = body_bytes + limits.STORED_MESSAGE_BYTES
        in_new_sessions = self.bytes_max // (each + limits.STORED_SESSION_BYTES)
        return max(in_new_sessions, (self.bytes_max - sessions * limits.STORED_SESSION_BYTES) // each)

    def check(self, messages: int, body_bytes: int, sessions: int) -> None:
        """Raise `UsageError` unless these messages fit."""
        if messages > (most := self.messages_max(body_bytes, sessions)):
            raise UsageError(
                f"{counted(messages, 'message')} of {size(body_bytes)} would exceed {self.text}: "
                f"only {most:,} fit, so send fewer or smaller ones, or measure a system with more room"
            )

    def share(self, processes: int, sessions: int) -> DiskBudget:
        """Return the budget for the messages of one of several client processes, which create this many sessions in all."""
        bytes_max = max(0, self.bytes_max - sessions * limits.STORED_SESSION_BYTES) // processes
        return DiskBudget(bytes_max, f"a client's share of {self.bound}")

    def used_up(self) -> Unavailable:
        """Return the error for a load of unknown size that has reached the budget."""
        return Unavailable(f"the load has used up {self.text}: choose a shorter run")

    @property
    def text(self) -> str:
        """The budget and its reason, as the object of a sentence."""
        return f"the benchmark's disk budget of {size(self.bytes_max)} ({self.bound})"
