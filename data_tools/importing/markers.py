"""The *markers* by which an import recognizes its earlier runs. The log keeps them permanently, as sender ids.

Each placement has a marker, which for rows is derived from fingerprints (``staging``). Markers must never change.
"""

import hashlib

from trilogue.actors.protocol.ids import RELAYED, sender_id_of
from trilogue.actors.protocol.sequencing.placements import IMPORT_SENDER, Origin
from trilogue.data_tools.importing.staging import FINGERPRINT_BYTES, StagedMessage, StagedSession


def completed(last: StagedMessage | StagedSession) -> str:
    """This input, or one that ends with this message, was stored, in any life of the session."""
    return _marker(last.fingerprint)


def begun(session: StagedSession) -> str:
    """The first message of this input was stored, in any life of the session."""
    return _derived(b"begun" + session.fingerprint)


def reached(message: StagedMessage, seq: int) -> str:
    """An input was stored up to this message, which got this seq."""
    return _derived(b"reached %d " % seq + message.fingerprint)


def revised(seq: int, origin: Origin) -> str:
    """A move has given the session this origin, when it ended at this seq."""
    return _derived(f"revised {seq} {[*origin.properties]} {origin.markers}".encode())


def edited(seq: int, body_crc: int) -> str:
    """An import has replaced this message with a body that has this checksum (``revising``)."""
    return _derived(b"edited %d %d" % (seq, body_crc))


def _derived(data: bytes) -> str:
    return _marker(hashlib.blake2b(data, digest_size=FINGERPRINT_BYTES).digest())


def _marker(digest: bytes) -> str:
    return sender_id_of(IMPORT_SENDER, RELAYED + digest.hex())
