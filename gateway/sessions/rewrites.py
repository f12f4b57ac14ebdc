"""Recognizes the retry of a message that a check has rewritten (``checks``). No I/O. Rules:

1. The system compares a retry with the stored body. So a rewritten message with a producer number or a key gets the header
   `REWRITTEN`, with a digest of what the member has sent, and any gateway compares a retry with that.
2. All readers see the header, so the digest is keyed with the system's token: nobody can test a guess of the removed text. The
   header also identifies that key. After a change of the token nothing can be compared, so any retry counts as equal.
"""

import hmac
from collections.abc import Sequence
from typing import Final

import msgpack

from trilogue.actors.protocol.format.headers import compared_headers, pack_headers, unpack_headers
from trilogue.actors.protocol.messages import Message
from trilogue.actors.protocol.sequencing.mutations import Mutation

REWRITTEN: Final = "trilogue-rewritten"


def mark_of(sent: Mutation, member: str, producer: str, token: str) -> str:
    """Return the header's value for the mutation as the member has sent it."""
    headers = compared_headers(sent.batch[0][1] if sent.batch else sent.headers)  # A batch's messages have equal headers.
    key = hmac.digest(token.encode(), REWRITTEN.encode(), "sha256")
    request = msgpack.packb([sent.session, member, producer, sent.n, headers, sent.bodies])
    return f"{hmac.digest(key, b'', 'sha256')[:4].hex()}.{hmac.digest(key, request, 'sha256')[:12].hex()}"


def marked(mutation: Mutation, mark: str) -> Mutation:
    """Add the header to the mutation's messages. Raises `InvalidHeaders`."""
    packed = pack_headers(unpack_headers(mutation.batch[0][1] if mutation.batch else mutation.headers) | {REWRITTEN: mark})
    if mutation.batch:
        return mutation._replace(batch=[(body, packed) for body in mutation.bodies])
    return mutation._replace(headers=packed)


def are_rewritten_from(stored: Sequence[Message], mark: str) -> bool:
    """Return whether these messages come from the request with this mark. An erased one counts as equal."""
    key_id = mark.partition(".")[0]
    marks = {one.headers.get(REWRITTEN, "") for one in stored if one.edit != "erased"}
    return all(one == mark or one.partition(".")[0] not in ("", key_id) for one in marks)
