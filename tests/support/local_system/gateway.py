"""Run gateway processes in front of a `LocalSystem` or a `BareSystem`, and create tokens as an application back end would."""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import httpx
import jwt

from local_system.bare import TOKEN, BareSystem
from local_system.system import COMMAND_TIMEOUT_S, LocalSystem
from trilogue.cluster.gateway import owner_token

KEY_FILE = Path(__file__).with_name("gateway_key.txt")
SECRET = KEY_FILE.read_text().strip()


def token_of(name: str, valid_s: float = 7200, secret: str = SECRET, **rights: Any) -> str:
    """Return a token that can read and write all sessions, unless `rights` restricts it. A final `*` marks a prefix."""
    claims = {"read": ["*"], "write": ["*"], **rights}
    for verb in ("read", "write", "trim", "grant"):
        if isinstance(claims.get(verb), list | tuple):
            claims[verb] = [{"prefix": one[:-1]} if isinstance(one, str) and one.endswith("*") else one for one in claims[verb]]
    return jwt.encode({"sub": name, "exp": int(time.time() + valid_s), "trilogue": claims}, secret)


class LocalGateway:
    """Runs `trilogue gateway` as a context manager. Fails on exit if the gateway printed a traceback."""

    def __init__(self, system: LocalSystem | BareSystem, *options: str, has_key: bool = False) -> None:
        self._system, self.has_key = system, has_key
        self._log = system.root / f"gateway-{id(self)}.log"
        self._options = [*options, *(("--key", str(KEY_FILE)) if has_key else ())]
        if isinstance(system, BareSystem):
            (token_file := system.root / "token").write_text(TOKEN)
            self._options += ["--address", ",".join(system.addresses)]
            self._environment = {**os.environ, "TRILOGUE_TOKEN_FILE": str(token_file)}
        else:
            self._options += ["--data", str(system.data)]
            self._environment = system.environment
        self.port = 0

    def __enter__(self) -> LocalGateway:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        assert "Traceback" not in self._log.read_text(), self._log.read_text()

    def start(self, code: Path | None = None) -> None:
        """Start the gateway. A restart reuses the previous port. `code` selects another version (see `releases.install`)."""
        environment = {**self._environment, "PYTHONPATH": str(code)} if code else self._environment
        command = [sys.executable, "-m", "trilogue.cluster", "gateway", "--port", str(self.port), *self._options]
        with self._log.open("a") as log:
            self.process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=log, text=True)
        line = self.process.stdout.readline()
        assert "://" in line, self._log.read_text()
        self.url = line.split()[-1]
        self.port = int(self.url.rpartition(":")[2])

    def kill(self) -> None:
        """`kill -9` the gateway."""
        self.process.kill()
        self.process.communicate()

    def token(self, name: str = "anonymous") -> str:
        """Return a token with all rights for a gateway without a key file."""
        return owner_token(TOKEN if isinstance(self._system, BareSystem) else (self._system.data / "token").read_text(), name)

    def bearer(self, name: str = "anonymous") -> dict[str, str]:
        return {"authorization": f"Bearer {self.token(name)}"}

    def http(self, token: str = "") -> httpx.Client:
        """Return an HTTP client for paths below /v1/. Without a key file, it has the owner's token by default."""
        token = token or ("" if self.has_key else self.token())
        headers = {"authorization": f"Bearer {token}"} if token else {}
        return httpx.Client(base_url=f"{self.url}/v1/", headers=headers, timeout=COMMAND_TIMEOUT_S, trust_env=False)
