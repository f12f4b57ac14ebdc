"""A group chat for browsers, with private rooms, unread counts and notifications. It keeps working offline.

    python examples/messenger [--port 8000] [--gateway-port 4437]

This file runs all parts in one process: the system, the worker, the back end and the gateway. It needs the `http` extra, and
Flask. See docs/guides/web/messenger.md.
"""

import argparse
import logging
import os
import secrets
import threading
from contextlib import closing
from pathlib import Path

import backend
import uvicorn
from messenger import app, moderate
from werkzeug.serving import make_server

from trilogue import launch
from trilogue.cluster.gateway import Gateway

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--gateway-port", type=int, default=4437)
    options = parser.parse_args()
    page_url = f"http://127.0.0.1:{options.port}"
    backend.web.config["GATEWAY_URL"] = f"http://127.0.0.1:{options.gateway_port}"

    os.makedirs("example-data/messenger", exist_ok=True)
    os.chdir("example-data/messenger")
    if not (key := Path("jwt.key")).exists():  # The back end signs tokens with this key, and the gateway verifies them.
        key.touch(mode=0o600)
        key.write_text(secrets.token_hex(32))
    logging.getLogger("werkzeug").setLevel(logging.WARNING)

    with launch(in_process=True, data="system"), app.start(), closing(backend.client()):
        server = make_server("127.0.0.1", options.port, backend.web, threaded=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        print(f"Open {page_url}/?name=ann and {page_url}/?name=bob", flush=True)
        gateway = Gateway(keys=[key], origins=[page_url], before_write=moderate)
        uvicorn.run(gateway, port=options.gateway_port, log_level="warning", timeout_graceful_shutdown=1)
