"""Run a real nginx in front of a gateway, with its default settings or with a given configuration."""

import contextlib
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

from local_system.waiting import eventually
from redis_server import missing
from trilogue.bench.peers.servers import find_server
from trilogue.cluster.config.addresses import choose_ports

START_DEADLINE_S = 60
# These lines only keep nginx in the foreground and its files in one directory.
CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log access.log;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    {site}
}}
"""
DEFAULT_SITE = "server { listen 80; location /chat/ { proxy_pass http://127.0.0.1:4437/; } }"


@contextlib.contextmanager
def nginx(directory: Path, gateway_url: str, site: str = DEFAULT_SITE) -> Iterator[str]:
    """Yield the URL, with a path prefix, under which nginx serves the gateway. The ports in `site` are replaced."""
    if not (program := find_server("nginx")):
        missing("nginx")
    port = choose_ports(("nginx",), "127.0.0.1", 0, {})["nginx"]
    site = re.sub(r"listen \d+", f"listen 127.0.0.1:{port}", site.replace("http://127.0.0.1:4437", gateway_url))
    (directory / "nginx.conf").write_text(CONFIG.format(site=site))

    def is_listening() -> bool:
        assert process.poll() is None, (directory / "error.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([program, "-p", directory, "-c", "nginx.conf", "-e", "error.log"]) as process:
        try:
            eventually(is_listening, START_DEADLINE_S, "nginx listens")
            yield f"{'https' if 'ssl' in site else 'http'}://127.0.0.1:{port}/chat/"
        finally:
            process.kill()
