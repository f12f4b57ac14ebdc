"""Maps `POST /v1/batch/SESSION` onto an atomic batch (docs/reference/http.md), as `Client.send_batch` would send it. No I/O."""

import base64
import json
import re
from typing import Any, Final

from trilogue.actors.protocol.limits import Limits
from trilogue.actors.protocol.sequencing import mutations
from trilogue.actors.protocol.sequencing.mutations import Mutation, MutationOutcome, MutationResult
from trilogue.gateway import responses
from trilogue.gateway.responses import BadRequest, HttpResponse, ProblemType, Request, problem
from trilogue.gateway.sessions import streams

_NOT_FOR_BATCHES: Final = {
    **dict.fromkeys(
        (b"producer-id", b"producer-epoch", b"producer-seq", b"stream-seq"),
        "a batch takes no producer numbers: use Idempotency-Key to make its retries safe",
    ),
    b"stream-closed": "a batch cannot close the session: close it with a separate POST to /v1/stream/",
}
_SEPARATOR: Final = re.compile(r"[ \t\r\n]*[\[,][ \t\r\n]*")
_decode_value: Final = json.JSONDecoder().raw_decode


def batch_of(request: Request, limits: Limits) -> tuple[Mutation, str]:
    """Parse a request into (mutation, producer id or ""). Raises `BadRequest` or `UsageError`."""
    headers = request.headers
    for name in _NOT_FOR_BATCHES.keys() & headers.keys():
        raise BadRequest(400, _NOT_FOR_BATCHES[name])
    if streams.content_type_of(headers.get(b"content-type", b"")) != responses.JSON:
        raise BadRequest(415, "a batch is sent as application/json: give the type of its messages as ?type=…")
    elements = responses.value_of(request.body)
    if type(elements) is not list or not 0 < len(elements) <= mutations.BATCH_MESSAGES_MAX:
        raise BadRequest(400, f"a batch is a JSON array of 1 to {mutations.BATCH_MESSAGES_MAX} elements, one for each message")
    if (sent_type := dict(responses.query_of(request, ["type"])).get("type")) is None:
        kind, bodies = responses.JSON, _element_texts(request.body.decode(), len(elements))
    elif (kind := streams.content_type_of(sent_type.encode())) == responses.JSON:
        raise BadRequest(400, "JSON messages are the array's elements themselves: leave ?type= out")
    else:
        bodies = [_from_base64(element, number) for number, element in enumerate(elements, 1)]
    packed_headers = streams.message_headers(headers)
    batch = [(body, packed_headers) for body in bodies]
    mutation = mutations.check_batch(
        Mutation(request.name, mutations.APPEND, content_type=kind, if_head=streams.if_head_of(headers), batch=batch), limits
    )
    if (key := responses.idempotency_key_of(request)) is None:
        return mutation, ""
    return mutation._replace(n=1), mutations.producer_of_key(key)


def _element_texts(array: str, count: int) -> list[bytes]:
    """Return the source text of each element of a valid JSON array. Re-encoding an element could alter numbers in it."""
    texts, end = [], 0
    for _ in range(count):
        separator = _SEPARATOR.match(array, end)
        assert separator is not None
        _, end = _decode_value(array, separator.end())
        texts.append(array[separator.end() : end].encode())
    return texts


def _from_base64(element: Any, number: int) -> bytes:
    try:
        return base64.b64decode(element, validate=True)
    except TypeError, ValueError:
        raise BadRequest(400, f"element {number} is not a base64 string, which ?type= requires") from None


def stored(mutation: Mutation, result: MutationResult) -> HttpResponse:
    if result.outcome == MutationOutcome.OTHER_BODY:
        return problem(409, "this Idempotency-Key was used for another batch: use a new key", kind=ProblemType.KEY_REUSED)
    if result.outcome > MutationOutcome.DUPLICATE:
        return streams.changed(mutation._replace(n=0), result)
    last_seq, is_duplicate = result.seq + len(mutation.batch) - 1, result.outcome == MutationOutcome.DUPLICATE
    response = responses.json_response({"first_seq": result.seq, "last_seq": last_seq, "duplicate": is_duplicate})
    return response._replace(headers=[*response.headers, (b"stream-next-offset", streams.offset_of(last_seq))])
