"""A stand-in for the kubelets and the DNS of a cluster. It runs each scheduled pod on a test machine of its own.

A pod gets a new address, its volumes, its variables, its init containers, its probes, its restarts and its grace period. Every
image is this checkout, with the folder `app` as its working directory. Resource limits and users are ignored. The name of a
Service resolves to its endpoints, through /etc/hosts.
"""

import base64
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import psutil

from local_system.control_plane import PODS
from local_system.machines import SCRIPT
from ray_home import quiet_home

CLIENTS = 1
"""The machine that runs no pod. It accepts the connections that pods make to the API server's address."""
LOOK_S = 0.5
RESTART_S, RESTART_S_MAX = 10.0, 40.0
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
ACCEPT = "import socket\nserver = socket.create_server(('', 443))\nwhile True: server.accept()[0].close()"
HOSTS_BYTES = 8192


class Kubelets:
    """Runs the pods inside the `with` block. `pods` has the running ones by name."""

    def __init__(self, plane, machines, app):
        self.plane, self.machines, self.app = plane, machines, app
        self.pods, self.errors = {}, []
        self._off, self._numbers = set(), itertools.count(CLIENTS + 1)
        self._is_over, self._lock = threading.Event(), threading.Lock()
        self._thread = threading.Thread(target=self.guarded, args=[self._run])
        for name, text in (("hosts", ""), ("host.conf", "multi on\n"), ("resolv.conf", "")):
            (machines.root / name).write_text(text)
        machines.environment["RESOLV_HOST_CONF"] = str(machines.root / "host.conf")

    def __enter__(self):
        self.use_names(CLIENTS)
        command = [SCRIPT, "run", str(CLIENTS), sys.executable, "-c", ACCEPT]
        self._api_server = subprocess.Popen(command, env=self.machines.environment)
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._is_over.set()
        self._thread.join()
        for pod in self.pods.values():
            pod.power_off()
        self.machines.off(CLIENTS)
        self._api_server.wait()
        assert self.errors == []

    def guarded(self, function):
        try:
            function()
        except Exception:
            self.errors.append(traceback.format_exc())
            print(self.errors[-1])

    def shell(self, machine, script):
        subprocess.run([SCRIPT, "run", str(machine), "sh", "-ec", script], env=self.machines.environment, check=True)

    def use_names(self, machine):
        self.shell(machine, f"for name in hosts resolv.conf; do mount --bind {self.machines.root}/$name /etc/$name; done")

    def power_off(self, node):
        """The node's pods end at once. Their objects stay, even if they are deleted, and count as not ready."""
        with self._lock:
            self._off.add(node)
            for name in [name for name, pod in self.pods.items() if pod.spec["nodeName"] == node]:
                self.pods.pop(name).power_off()

    def power_on(self, node):
        self._off.remove(node)

    def _run(self):
        while not self._is_over.wait(4 * LOOK_S):
            with self._lock:
                for one in self.plane.items(PODS):
                    self._follow(one)
            self._write_hosts()

    def _follow(self, one):
        name, node = one["metadata"]["name"], one["spec"].get("nodeName")
        if node is None or node in self._off:
            return
        pod = self.pods.get(name)
        if "deletionTimestamp" not in one["metadata"]:
            if pod is None:
                self.pods[name] = Pod(self, one, next(self._numbers))
        elif pod is not None and pod.thread.is_alive():
            pod.is_ending.set()
        else:
            if pod is not None:
                self.pods.pop(name).power_off()
            self.plane.api.delete(f"{PODS}/{name}", params={"gracePeriodSeconds": 0})

    def _write_hosts(self):
        lines = ["127.0.0.1 localhost", *(f"{address} machine-{k}" for k, address in self.machines.addresses.items())]
        for one in self.plane.items(SLICES):
            service = one["metadata"]["labels"]["kubernetes.io/service-name"]
            ready = (endpoint for endpoint in one["endpoints"] or () if endpoint["conditions"]["ready"])
            lines += (f"{endpoint['addresses'][0]} {service} {service}.default.svc.cluster.local" for endpoint in ready)
        with (self.machines.root / "hosts").open("r+") as file:  # The file is mounted, and must never be seen empty.
            file.write("\n".join(lines).ljust(HOSTS_BYTES, "\n"))


class Pod:
    """One life of a pod on the test machine `machine`. `restarts` counts those of its container."""

    def __init__(self, kubelets, pod, machine):
        self._kubelets, self._machines = kubelets, kubelets.machines
        self._pod, self.spec, self.machine = pod, pod["spec"], machine
        [self._container] = self.spec["containers"]
        self.restarts, self.is_ending, self._is_off = 0, threading.Event(), False
        self._readiness = {}
        self.log = self._machines.root / f"{pod['metadata']['name']}.log"
        self._machines.on(machine, f"10.99.0.{machine}")
        self._mount()
        self._report(is_ready=False)
        self.thread = threading.Thread(target=kubelets.guarded, args=[self._run])
        self.thread.start()

    def power_off(self):
        self._is_off = True
        self.is_ending.set()
        self._machines.off(self.machine)
        self.thread.join()
        self._report(is_ready=False)

    def _secret(self, name, key):
        return base64.b64decode(self._kubelets.plane.api.get(f"/api/v1/namespaces/default/secrets/{name}").json()["data"][key])

    def _mount(self):
        own = self._machines.root / "disks" / str(self.machine)
        quiet_home(own / "home")
        sources = {"/tmp/ray": own / "ray"}
        for mount in self._container["volumeMounts"]:
            [volume] = (one for one in self.spec["volumes"] if one["name"] == mount["name"])
            claim = volume.get("persistentVolumeClaim", {}).get("claimName")
            source = sources[mount["mountPath"]] = self._machines.root / "claims" / claim if claim else own / volume["name"]
            source.mkdir(parents=True, exist_ok=True)
            for item in volume.get("secret", {}).get("items", ()):
                (source / item["path"]).write_bytes(self._secret(volume["secret"]["secretName"], item["key"]))
        binds = [f"mkdir -p {source} {path}; mount --bind {source} {path}" for path, source in sources.items()]
        self._kubelets.shell(self.machine, "; ".join(["mount -t tmpfs none /var/lib", "mount -t tmpfs none /run", *binds]))
        self._kubelets.use_names(self.machine)

    def _value_of(self, variable):
        source = variable.get("valueFrom", {})
        if secret := source.get("secretKeyRef"):
            return self._secret(secret["name"], secret["key"]).decode()
        if path := source.get("fieldRef", {}).get("fieldPath"):
            metadata = self._pod["metadata"]
            return metadata["labels"][path.split("'")[1]] if "labels" in path else metadata[path.removeprefix("metadata.")]
        return variable.get("value", "")

    def _start(self, container, *command, log=subprocess.DEVNULL):
        environment = {name: value for name, value in self._machines.environment.items() if not name.startswith("RAY_")}
        environment |= {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_START_ULIMIT_OPEN_FILES": "hard",
            "KUBERNETES_SERVICE_HOST": self._machines.addresses[CLIENTS],
            "KUBERNETES_SERVICE_PORT": "443",
            **{one["name"]: self._value_of(one) for one in container.get("env", ())},
        }
        isolated = "unshare", "--pid", "--fork", "--mount-proc", "--kill-child", f"--wd={self._kubelets.app}"
        words = [SCRIPT, "run", str(self.machine), *isolated, *command]
        return subprocess.Popen(words, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _signal(self, process, number):
        """Signal the container's first process, which is below `nsenter` and `unshare`."""
        with contextlib.suppress(psutil.Error, IndexError):
            psutil.Process(process.pid).children()[0].children()[0].send_signal(number)

    def _stop(self, process, grace_s):
        self._signal(process, signal.SIGTERM)
        while True:
            try:
                return process.wait(grace_s)
            except subprocess.TimeoutExpired:
                self._signal(process, signal.SIGKILL)
                grace_s = LOOK_S

    def _run(self):
        for container in self.spec.get("initContainers", ()):
            while self._run_container(container) != 0 and not self.is_ending.wait(RESTART_S):
                pass
        while not self.is_ending.is_set():
            self._run_container(self._container)
            self._report(is_ready=False)
            self.restarts += not self.is_ending.wait(min(RESTART_S * 2**self.restarts, RESTART_S_MAX))

    def _run_container(self, container):
        with self.log.open("ab") as log:
            process = self._start(container, *container["command"], *container.get("args", ()), log=log)
        has_exited, is_dead = threading.Event(), threading.Event()
        reactions = {"readinessProbe": self._report, "livenessProbe": lambda is_ready: is_ready or is_dead.set()}
        probes = [
            threading.Thread(
                target=self._kubelets.guarded, args=[lambda p=container[kind], r=react: self._probe(p, r, has_exited)]
            )
            for kind, react in reactions.items()
            if kind in container
        ]
        for probe in probes:
            probe.start()
        if container is self._container and "readinessProbe" not in container:
            self._report(is_ready=True)
        while process.poll() is None and not is_dead.is_set() and not self.is_ending.wait(LOOK_S):
            pass
        has_exited.set()
        probe_grace_s = container["livenessProbe"].get("terminationGracePeriodSeconds") if is_dead.is_set() else None
        code = self._stop(process, probe_grace_s or self.spec["terminationGracePeriodSeconds"])
        for probe in probes:
            probe.join()
        return code

    def _probe(self, probe, react, has_exited):
        failures, wait_s = 0, probe.get("initialDelaySeconds", 0)
        while not has_exited.wait(wait_s):
            began_s = time.monotonic()
            failures = 0 if self._passes(probe) else failures + 1
            if failures in (0, probe["failureThreshold"]):
                react(is_ready=failures == 0)
            wait_s = max(0, began_s + probe["periodSeconds"] - time.monotonic())

    def _passes(self, probe):
        host = self._machines.addresses[self.machine]
        if "exec" in probe:
            command = probe["exec"]["command"]
        elif "httpGet" in probe:
            command = ["curl", "--fail", f"http://{host}:{probe['httpGet']['port']}/{probe['httpGet']['path'].lstrip('/')}"]
        else:
            command = ["bash", "-c", f"</dev/tcp/{host}/{probe['tcpSocket']['port']}"]
        return self._start(self._container, "timeout", "-s", "KILL", str(probe["timeoutSeconds"]), *command).wait() == 0

    def _report(self, *, is_ready):
        address, condition = self._machines.addresses[self.machine], str(bool(is_ready and not self._is_off))
        if condition != self._readiness.get("status"):  # A Deployment counts `minReadySeconds` from this time.
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            self._readiness = {"type": "Ready", "status": condition, "lastTransitionTime": now}
        status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": [self._readiness]}
        headers = {"content-type": "application/merge-patch+json"}
        self._kubelets.plane.api.patch(
            f"{PODS}/{self._pod['metadata']['name']}/status", json={"status": status}, headers=headers
        )
