"""Shows senders that a busy SessionActor is alive.

A client's ping waits behind its submissions. If it timed out, the client would reconnect and submit them all again, and each
would need a read from a store. So while a sender's messages must wait to be read, it regularly gets an empty ack.
"""

from trilogue import wire
from trilogue.actors.net.connection import Connection
from trilogue.actors.replication.replicated_log import ReplicatedLog
from trilogue.actors.runtime.tasks import Timer


class SignsOfLife:
    """Watches the senders of one partition. While nobody sends or waits, it sets no timer."""

    def __init__(self, log: ReplicatedLog, interval_s: float) -> None:
        self._log = log
        self._interval_s = interval_s
        self._senders: set[Connection] = set()
        self._timer = Timer(self._send)

    def submitted(self, connection: Connection) -> None:
        """Note that the connection has sent batches or mutations."""
        self._senders.add(connection)
        if not self._timer.is_set:
            self._timer.after(self._interval_s)

    def forget(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self._senders.discard(connection)

    def _send(self) -> None:
        log = self._log
        for connection in [one for one in self._senders if one.take_was_delayed()]:
            if connection.writable:
                connection.send(wire.Acked(0, log.epoch, log.copies, log.machines, []))
            self._timer.after(self._interval_s)
