"""An S3 server on loopback, which moto provides."""

import os
import threading
from types import SimpleNamespace
from urllib.parse import parse_qs

from moto.core.base_backend import BackendDict
from moto.server import create_backend_app
from pyarrow import fs
from werkzeug.serving import make_server

from bounded_system import give_clients

PREFIX = "team/export"


def serve_bucket(monkeypatch):
    """Yield a bucket that denies each request for which `s3.denies(method, key, query)` is true."""
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, os.devnull)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    give_clients(monkeypatch, export_takeover_ms=0)
    s3, app = SimpleNamespace(denies=lambda *_: False, hides_missing=False), create_backend_app("s3")

    def guard(environ, start):
        method, key = environ["REQUEST_METHOD"], environ["PATH_INFO"].removeprefix("/bucket").lstrip("/")
        if s3.denies(method, key, parse_qs(environ["QUERY_STRING"])):
            start("403 Forbidden", [("Content-Length", "0")])
            return []
        hides = s3.hides_missing
        return app(environ, lambda status, headers: start("403 Forbidden" if hides and "404" in status else status, headers))

    server = make_server("127.0.0.1", 0, guard, threaded=True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    s3.url = f"s3://fake:fake@bucket/{PREFIX}?endpoint_override=127.0.0.1:{server.server_port}&scheme=http&region=us-east-1"
    s3.files, _ = fs.FileSystem.from_uri(f"{s3.url}&allow_bucket_creation=true")
    s3.files.create_dir("bucket")
    yield s3
    server.shutdown()
    server.server_close()
    BackendDict.reset()
