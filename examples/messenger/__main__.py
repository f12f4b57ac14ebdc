"""A group chat for browsers, with private rooms, unread counts and notifications. It keeps working offline.

    python examples/messenger

This file runs all parts in one process: the system, the worker, the back end and the gateway. It needs the `http` extra, and
Flask. See docs/guides/web/messenger.md.
"""

import logging
import os
import secrets
import threading
from contextlib import closing
from pathlib import Path

import backend
import uvicorn
from messenger import app
from werkzeug.serving import make_server

from trilogue import launch
from trilogue.cluster.gateway import Gateway

PAGE_URL = "http://127.0.0.1:8000"

if __name__ == "__main__":
    os.makedirs("example-data/messenger", exist_ok=True)
    os.chdir("example-data/messenger")
    if not (key := Path("jwt.key")).exists():  # The back end signs tokens with this key, and the gateway verifies them.
        key.touch(mode=0o600)
        key.write_text(secrets.token_hex(32))
    logging.getLogger("werkzeug").setLevel(logging.WARNING)

    with launch(in_process=True, data="system"), app.start(), closing(backend.client()):
        threading.Thread(target=make_server("127.0.0.1", 8000, backend.web, threaded=True).serve_forever, daemon=True).start()
        print(f"Open {PAGE_URL}/?name=ann and {PAGE_URL}/?name=bob", flush=True)
        uvicorn.run(Gateway(keys=[key], origins=[PAGE_URL]), port=4437, log_level="warning", timeout_graceful_shutdown=1)
