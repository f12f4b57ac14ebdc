"""Validates session names, sender names and keys, and maps sessions to partitions.

`slot_of` must never change; tests check its exact values. A *sender_id* combines a sender's name with the id of its outbox.
"""

import hashlib
import unicodedata
from collections.abc import Collection
from typing import Any, cast

from trilogue.actors.protocol.errors import InvalidKey, InvalidSender, InvalidSession, UsageError

SLOTS = 4096
SESSION_BYTES_MAX = 255
SENDER_BYTES_MAX = 255
KEY_BYTES_MAX = 255
OUTBOX_ID_HEX_DIGITS = 32
PARTITIONS_MAX = 1024
RESERVED = "$trilogue/"
"""The name prefix of the internal sessions that store handler state. Any client may read them; only workers write them."""
POSITIONS = "~read/"
"""The prefix of the session that stores a gateway user's read positions. The user's name follows it."""
CATALOGUE = f"{RESERVED}classes"
READERS = f"{RESERVED}readers/"
HIDDEN = RESERVED, POSITIONS
"""Prefixes of sessions that the pattern `*` of a token or a handler does not match."""
RELAYED = "e90c00000000"
"""The outbox id prefix that marks a sender of mutations. Its message numbers encode a producer's epoch (``mutations``)."""
EPOCH_NUMBERS = 1 << 32
STREAMED = "57ea00000000"
"""The prefix of a stream's id, which is the outbox id of its messages. Their numbers ascend, but have gaps (``streams``)."""
STREAMS = ""
"""In a lookup, this stands for a session whose senders are the ids of the log's streams. No session has that name."""
IMPORTED_ID = "1a9047ed".ljust(OUTBOX_ID_HEX_DIGITS, "0")
"""Takes the place of the outbox id in imported messages. No live sender uses it."""
IMPORTED_TEXT_ID = "1a9047ed7e87".ljust(OUTBOX_ID_HEX_DIGITS, "0")
"""The same for an imported text that would otherwise be taken for JSON (``provenance``)."""
IMPORTED_WRITTEN_ID = "1a9047ed02".ljust(OUTBOX_ID_HEX_DIGITS, "0")
IMPORTED_POSTED_ID = "1a9047ed03".ljust(OUTBOX_ID_HEX_DIGITS, "0")
"""The same for the few bodies of these forms that would read differently under `IMPORTED_ID`."""
FORMER_IMPORTED_ID = "1".zfill(OUTBOX_ID_HEX_DIGITS)
"""Only read (``durable.workers.rules.old_imports``)."""
IMPORTED_IDS = IMPORTED_ID, IMPORTED_TEXT_ID, IMPORTED_WRITTEN_ID, IMPORTED_POSTED_ID, FORMER_IMPORTED_ID
MOVED_ID = "30bed".ljust(OUTBOX_ID_HEX_DIGITS, "0")
MOVED_HANDLER_ID = ("f" * 16).zfill(OUTBOX_ID_HEX_DIGITS)
"""A move stores the messages of clients and of handlers under these ids, which read like theirs. No live sender uses them."""
ORIGINALS_SENDER_ID = "import/" + STREAMED.ljust(OUTBOX_ID_HEX_DIGITS, "0")
"""Its numbers are the seqs of the messages that a move has stored without their original bodies (``copies``)."""


def plain_text[T](value: T) -> T:
    """Return an instance of a subclass of `str` as the text that it equals. Any other value is left for the caller to check.

    Each name passes here, or through one of the checks below, where a program passes it. `str(value)` would not do: it gives
    "Role.BOT" for a member of a ``(str, Enum)`` class.
    """
    return cast(T, str.__str__(value)) if isinstance(value, str) else value


def check_session(session: object) -> str:
    return _checked(session, "a session's id", SESSION_BYTES_MAX, InvalidSession)


def check_writable(session: object) -> str:
    """Return `session` if programs may write to it. Raise `InvalidSession` if it is invalid or starts with `$trilogue/`."""
    name = check_session(session)
    if name.startswith(RESERVED):
        raise InvalidSession(f"session {name!r} begins with {RESERVED}, which is reserved for handlers: choose another name")
    return name


def check_sender(sender: object) -> str:
    name = _checked(sender, "a sender's name", SENDER_BYTES_MAX, InvalidSender)
    if not name.isprintable() and any(unicodedata.category(c) == "Cc" for c in name):
        raise InvalidSender(f"sender {name!r} contains a control character: remove it")
    return name


def check_key(key: object) -> str:
    return _checked(key, "an idempotency key", KEY_BYTES_MAX, InvalidKey)


def are_plain(names: Collection[Any], bytes_max: int) -> bool:
    """Return whether all names are plain `str` objects with 1 to `bytes_max` bytes of UTF-8. This takes no call for each."""
    if {*map(type, names)} != {str} or not all(names) or (longest := max(map(len, names))) > bytes_max:
        return False
    if (text := "".join(names)).isascii():
        return True
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return 4 * longest <= bytes_max or max(map(len, map(str.encode, names))) <= bytes_max


def _checked(text: object, what: str, bytes_max: int, refusal: type[UsageError]) -> str:
    if type(text) is str and text.isascii() and 0 < len(text) <= bytes_max:
        return text
    if not isinstance(text, str):
        advice = "decode it first" if isinstance(text, bytes | bytearray | memoryview) else "pass one text"
        raise refusal(f"{what} must be a str, not {type(text).__name__}: {advice}")
    if not (text := plain_text(text)):
        raise refusal(f"{what} is empty: give it at least one character")
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise refusal(f"{what} is not valid UTF-8: {text!r} holds a lone surrogate") from None
    if size > bytes_max:
        raise refusal(f"{what} has {size} bytes in UTF-8: {bytes_max} at most")
    return text


_new_hasher = hashlib.blake2b(digest_size=8).copy  # Copying skips the constructor's slow parsing of its arguments.


def slot_of(session: str) -> int:
    """Return the session's hash slot: the 8-byte blake2b digest of its UTF-8 name, read as little-endian, modulo 4096."""
    hasher = _new_hasher()
    hasher.update(session.encode())
    digest = hasher.digest()
    return (digest[0] | digest[1] << 8) % SLOTS


def partition_of(session: str, partitions: int) -> int:
    """Return the session's partition. Each partition owns an equal, contiguous range of hash slots (`slot_of`)."""
    return 0 if partitions == 1 else slot_of(session) * partitions // SLOTS


def sender_id_of(sender: str, outbox_id: str) -> str:
    """Join a sender's name and its outbox's random 128-bit id (32 hex digits). Each sender_id has its own numbers (n)."""
    return f"{sender}/{outbox_id}"


def sender_of(sender_id: str) -> str:
    return sender_id[: -OUTBOX_ID_HEX_DIGITS - 1]


def producer_id_of(sender: str, producer: str, life: int) -> str:
    """Return a producer's sender_id in a session that was deleted `life` times. This mapping must never change."""
    size = (OUTBOX_ID_HEX_DIGITS - len(RELAYED)) // 2
    return sender_id_of(sender, RELAYED + hashlib.blake2b(f"{life} {producer}".encode(), digest_size=size).hexdigest())


def has_epochs(sender_id: str) -> bool:
    """Return whether this is a sender of mutations, whose message numbers include a producer epoch (``mutations``)."""
    return sender_id.startswith(RELAYED, -OUTBOX_ID_HEX_DIGITS)


def stream_id_of(secret: str) -> str:
    """Return the id of the stream that has this secret. This mapping must never change."""
    return STREAMED + hashlib.blake2b(secret.encode(), digest_size=(OUTBOX_ID_HEX_DIGITS - len(STREAMED)) // 2).hexdigest()


def is_streamed(sender_id: str) -> bool:
    return sender_id.startswith(STREAMED, -OUTBOX_ID_HEX_DIGITS)


def has_random_id(sender_id: str) -> bool:
    """Return whether this sender id ends with a random outbox id. Every id that has a meaning has eight zeros in a row."""
    outbox_id = sender_id[-OUTBOX_ID_HEX_DIGITS:]
    return "0" * 8 not in outbox_id and _HEX_DIGITS.issuperset(outbox_id)


def is_handler_id(sender_id: str) -> bool:
    """Return whether this is a handler's sender id, which ends with a commit number instead of a random outbox id."""
    outbox_id = sender_id[-OUTBOX_ID_HEX_DIGITS:]
    return sender_id.startswith("@") and outbox_id.startswith("0" * 16) and outbox_id != "0" * OUTBOX_ID_HEX_DIGITS


def is_imported_id(sender_id: str) -> bool:
    return sender_id.endswith(IMPORTED_IDS) and not is_handler_id(sender_id)


def follows(sender_id: str, last_n: int, n: int) -> bool:
    """Return whether `n` is a valid next number for this sender after `last_n`."""
    return n == last_n + 1 or (n > last_n and (is_streamed(sender_id) or (n % EPOCH_NUMBERS == 1 and has_epochs(sender_id))))


_HEX_DIGITS = frozenset("0123456789abcdef")


def check_sender_id(sender_id: object) -> str:
    if not isinstance(sender_id, str):
        raise InvalidSender(f"a sender_id must be a str, not {type(sender_id).__name__}")
    outbox_id = sender_id[-OUTBOX_ID_HEX_DIGITS:]
    if sender_id[-OUTBOX_ID_HEX_DIGITS - 1 : -OUTBOX_ID_HEX_DIGITS] != "/" or not _HEX_DIGITS.issuperset(outbox_id):
        raise InvalidSender(f"sender_id {sender_id!r} is not NAME/{OUTBOX_ID_HEX_DIGITS} hex digits")
    check_sender(sender_of(sender_id))
    return sender_id
