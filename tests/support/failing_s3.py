"""SeaweedFS, which is a real S3 server, and a proxy that fails in front of any such server."""

import contextlib
import http.client
import json
import os
import shutil
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from pyarrow import fs

from local_system.ports import unused_port
from local_system.waiting import eventually

PROGRAMS = Path(sys.prefix) / "seaweedfs"
START_TIMEOUT_S = 300
CUT, LOST_RESPONSE = "cut", "lost response"


def url_of(port, prefix):
    return f"s3://fake:fake@bucket/{prefix}?endpoint_override=127.0.0.1:{port}&scheme=http&region=us-east-1"


def _weed():
    if not (PROGRAMS / "bin" / "weed").exists():
        if not shutil.which("micromamba"):
            pytest.skip("NOT TESTED: SeaweedFS. It is fetched from conda-forge with `micromamba`")
        fetch = ["micromamba", "create", "--yes", "--quiet", "--prefix", PROGRAMS, "--channel", "conda-forge", "seaweedfs"]
        subprocess.run(fetch, check=True, timeout=START_TIMEOUT_S)
    return PROGRAMS / "bin" / "weed"


@contextlib.contextmanager
def seaweedfs(home):
    """Run a server with an empty bucket, and yield its port."""
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = {name: unused_port() for name in names}
    user = {"name": "user", "credentials": [{"accessKey": "fake", "secretKey": "fake"}], "actions": ["Admin"]}
    (home / "users.json").write_text(json.dumps({"identities": [user]}))
    options = {"dir": ".", "ip": "127.0.0.1", "ip.bind": "127.0.0.1", "master.telemetry": "false", "s3": "true", **ports}
    options |= {"s3.config": "users.json", "s3.port.iceberg": 0, "master.volumeSizeLimitMB": 100, "volume.max": 40}
    options |= {"filer.localSocket": "filer.sock", "s3.localSocket": "s3.sock"}
    command = [_weed(), "server", *(f"-{name}={value}" for name, value in options.items())]

    def takes_objects():
        assert server.poll() is None, f"SeaweedFS has exited: see {home / 'log'}"
        with contextlib.suppress(OSError):
            files, _ = fs.FileSystem.from_uri(url_of(ports["s3.port"], "") + "&allow_bucket_creation=true")
            files.create_dir("bucket")
            with files.open_output_stream("bucket/probe") as stream:
                return stream.write(os.urandom(100_000))
        return False

    with (home / "log").open("w") as log, subprocess.Popen(command, cwd=home, stdout=log, stderr=log) as server:
        try:
            eventually(takes_objects, START_TIMEOUT_S, "SeaweedFS starts")
            yield ports["s3.port"]
        finally:
            server.kill()


class FailingProxy(ThreadingHTTPServer):
    """`fault(method, path)` returns None, a status to respond with, `CUT` or `LOST_RESPONSE`. It may also block.

    `passed` has the method, the path and the body's size of each request that has reached the server.
    """

    def __init__(self, server_port):
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.target_port, self.fault, self.passed = server_port, lambda *_: None, []
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """Clients are killed on purpose."""


class _Forwarder(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def _forward(self):
        body = self._body()
        fault = self.server.fault(self.command, self.path)
        status, headers, content = fault, [], b""
        if fault in (None, LOST_RESPONSE):
            self.server.passed.append((self.command, self.path, len(body)))
            sent = {name: value for name, value in self.headers.items() if name.lower() not in ("expect", "transfer-encoding")}
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.target_port)) as server:
                server.request(self.command, self.path, body, sent)
                response = server.getresponse()
                status, headers, content = response.status, response.getheaders(), response.read()
        if fault in (CUT, LOST_RESPONSE):
            self.close_connection = True
            return
        self.send_response_only(status)
        lengths = [value for name, value in headers if name.lower() == "content-length" and self.command == "HEAD"]
        for name, value in headers:
            if name.lower() not in ("content-length", "transfer-encoding", "connection"):
                self.send_header(name, value)
        self.send_header("Content-Length", lengths[0] if lengths else str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def _body(self):
        if "Content-Length" in self.headers or "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline().partition(b";")[0], 16):
            body += self.rfile.read(size + 2)[:size]
        self.rfile.readline()
        return body

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _forward

    def log_message(self, *_):
        """Print nothing."""
