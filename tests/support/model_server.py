"""A server on loopback with OpenAI's Chat Completions and Responses APIs, whose replies follow a script of faults.

| Fault | Reply |
|---|---|
| `cut`, `cut at once`, `cut at the end` | The connection closes halfway, after the headers, or after the last event. |
| `short`, `short with end mark` | The body ends properly, but halfway. The latter still has `[DONE]`. |
| `split character` | The body ends properly, within a character. |
| `no usage` | A Chat Completions stream ends properly after its `finish_reason`. |
| `error` | An error follows half of the stream. |
| `failed`, `incomplete`, `mislabelled` | The response has that status. The last is incomplete, but its event is not. |
| `busy`, `invalid`, `no streams` | The status is 429, 400, or 400 with a message about streaming. |
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

PIECES = ["Turn ", "left, ", "then ", "never ", "go ", "straight."]
ANSWER = "".join(PIECES)
TOKENS = 13
END_MARK = b"data: [DONE]\n\n"
REFUSALS = {"busy": (429, "Try later."), "invalid": (400, "Too long."), "no streams": (400, "Unknown field stream_options.")}


def chat_reply(request: dict[str, Any], fault: str) -> Any:
    usage = {"prompt_tokens": 4, "completion_tokens": TOKENS - 4, "total_tokens": TOKENS}
    if not request.get("stream"):
        message = {"role": "assistant", "content": ANSWER}
        return {"id": "c", "choices": [{"index": 0, "message": message, "finish_reason": "stop"}], "usage": usage}
    chunks: list[Any] = [{"id": "c", "choices": [{"index": 0, "delta": {"content": piece}}]} for piece in PIECES]
    if fault == "error":
        return [*chunks[:3], {"error": {"message": "The model has crashed."}}]
    chunks.append({"id": "c", "choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]})
    if request.get("stream_options", {}).get("include_usage") and fault != "no usage":
        chunks.append({"id": "c", "choices": [], "usage": usage})
    return chunks


def responses_reply(request: dict[str, Any], fault: str) -> Any:
    status = {"failed": "failed", "incomplete": "incomplete", "mislabelled": "incomplete"}.get(fault, "completed")
    content = [{"type": "output_text", "text": ANSWER if status == "completed" else PIECES[0], "annotations": []}]
    message = {"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": content}
    usage = {"input_tokens": 4, "output_tokens": TOKENS - 4, "total_tokens": TOKENS}
    response = {"id": "r", "status": status, "output": [message], "usage": usage}
    if not request.get("stream"):
        return response
    deltas = [{"type": "response.output_text.delta", "delta": piece} for piece in PIECES]
    if fault == "error":
        return [*deltas[:3], {"type": "error", "code": "server_error", "message": "The model has crashed."}]
    return [*deltas, {"type": "response.completed" if fault == "mislabelled" else f"response.{status}", "response": response}]


def body_of(reply: Any, fault: str, *, is_chat: bool) -> bytes:
    if isinstance(reply, dict):
        parts = [bytes([one]) for one in json.dumps(reply).encode()]
    else:
        parts = [f"data: {json.dumps(event)}\n\n".encode() for event in reply]
        parts += [END_MARK] * (is_chat and fault != "no usage")
    half = b"".join(parts[: len(parts) // 2])
    partial = {"cut": half, "cut at once": b"", "short": half, "short with end mark": half + END_MARK}
    return (partial | {"split character": half + "data: é".encode()[:-1]}).get(fault, b"".join(parts))


class _Handler(BaseHTTPRequestHandler):
    server: ModelServer

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append(request)
        fault = self.server.faults.pop(0) if self.server.faults else ""
        is_chat = self.path.endswith("completions")
        status, refusal = REFUSALS.get(fault, (200, ""))
        reply = {"error": {"message": refusal}} if refusal else (chat_reply if is_chat else responses_reply)(request, fault)
        body = body_of(reply, fault, is_chat=is_chat)
        self.send_response(status)
        self.send_header("content-type", "application/json" if isinstance(reply, dict) else "text/event-stream")
        self.send_header("content-length", str(len(body) + fault.startswith("cut")))
        self.send_header("retry-after-ms", "1")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


class ModelServer(ThreadingHTTPServer):
    """Each request is added to `requests`, and takes the first of the `faults`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.faults: list[str] = []
        self.requests: list[dict[str, Any]] = []


@contextmanager
def model_server() -> Iterator[ModelServer]:
    """Serve until the block ends."""
    with ModelServer() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
