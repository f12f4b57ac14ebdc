"""A real Kubernetes control plane with the KubeRay operator, on loopback. It has no kubelet (see ``kubelet``)."""

import contextlib
import json
import os
import pwd
import secrets
import shutil
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from local_system.system import COMMAND_TIMEOUT_S
from local_system.waiting import eventually

PROGRAMS = Path(sys.prefix) / "kubernetes"
FETCH_TIMEOUT_S = 2400
PODS = "/api/v1/namespaces/default/pods"
CONTROLLERS = "deployment,replicaset,disruption,endpointslice,persistentvolume-binder,garbagecollector"


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


class ControlPlane:
    """Runs inside the `with` block, and keeps its files and logs in `root`. `api` is an HTTP client for the API server."""

    def __init__(self, root):
        if not (PROGRAMS / "crds").is_dir() and not all(map(shutil.which, ("go", "micromamba"))):
            pytest.skip("NOT TESTED: Kubernetes. Its programs are fetched with `go` and `micromamba`")
        with_caches = {**os.environ, "HOME": pwd.getpwuid(os.getuid()).pw_dir}  # The tests have a temporary home.
        fetch = [Path(__file__).parents[1] / "fetch_kubernetes.sh", PROGRAMS]
        subprocess.run(fetch, env=with_caches, check=True, timeout=FETCH_TIMEOUT_S)
        self._root, self._stack = root, contextlib.ExitStack()
        kept = {name: value for name, value in os.environ.items() if not name.upper().endswith("_PROXY")}
        path = f"{PROGRAMS / 'bin'}:{os.environ['PATH']}"
        self.environment = {**kept, "PATH": path, "KUBECONFIG": str(root / "kubeconfig"), "HOME": str(root)}

    def __enter__(self):
        with self._stack:
            self._start_api_server()
            self.kubectl("create", "-f", PROGRAMS / "crds")
            self.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=300s")
            alone = f"--kubeconfig={self._root}/kubeconfig", "--leader-elect=false", "--secure-port=0"
            self._start("kube-controller-manager", *alone, f"--controllers={CONTROLLERS}")
            self._start("kube-scheduler", *alone)
            self._start("ray-operator", "--enable-leader-election=false", "--metrics-addr=0", "--health-probe-bind-address=0")
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def _start(self, program, *arguments):
        with (self._root / f"{program}.log").open("ab") as log:
            process = subprocess.Popen([program, *arguments], env=self.environment, stdout=log, stderr=log, cwd=self._root)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def _start_api_server(self):
        root, token = self._root, secrets.token_hex(16)
        etcd, peer, port = free_ports(3)
        etcd, peer = f"http://127.0.0.1:{etcd}", f"http://127.0.0.1:{peer}"
        self._start(
            "etcd", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}", f"--initial-cluster=default={peer}",
        )  # fmt: skip
        (root / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", root / "accounts.key"], check=True, capture_output=True)
        self._start(
            "kube-apiserver", f"--etcd-servers={etcd}", "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1",
            f"--secure-port={port}", "--cert-dir=certs", "--token-auth-file=tokens.csv", "--endpoint-reconciler-type=none",
            "--service-account-key-file=accounts.key", "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=test", "--service-cluster-ip-range=10.99.1.0/24",
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition,StorageObjectInUseProtection",
        )  # fmt: skip
        server, certificate = f"https://127.0.0.1:{port}", root / "certs/apiserver.crt"
        config = {
            "clusters": [{"name": "test", "cluster": {"server": server, "certificate-authority": str(certificate)}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        (root / "kubeconfig").write_text(json.dumps(config))
        eventually(
            lambda: self.run("get", "namespace", "default").returncode == 0,
            COMMAND_TIMEOUT_S,
            lambda: (root / "kube-apiserver.log").read_text()[-3000:],
        )
        headers, trust = {"authorization": f"Bearer {token}"}, ssl.create_default_context(cafile=certificate)
        client = httpx.Client(base_url=server, headers=headers, verify=trust, trust_env=False, timeout=COMMAND_TIMEOUT_S)
        self.api = self._stack.enter_context(client)

    def run(self, *arguments, text=None):
        command = ["kubectl", *arguments]
        return subprocess.run(
            command, env=self.environment, input=text, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S
        )

    def kubectl(self, *arguments, text=None):
        """Run a command that must succeed, and return its output."""
        done = self.run(*arguments, text=text)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def items(self, path, selector=""):
        return self.api.get(path, params={"labelSelector": selector}).raise_for_status().json()["items"]

    def evict(self, pod, *, only_ask=False):
        """Request an eviction, as `kubectl drain` does, and return the HTTP status. 429 is a refusal by a disruption budget."""
        name = pod["metadata"]["name"]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return self.api.post(f"{PODS}/{name}/eviction", json=eviction, params={"dryRun": "All"} if only_ask else {}).status_code
