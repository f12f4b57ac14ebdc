"""The files in `deploy/kuberay` on a real API server, scheduler and KubeRay operator. The pods run on test machines."""

import contextlib
import json
import secrets
import subprocess
import time
from pathlib import Path

import pytest
import yaml

from local_system.control_plane import PODS, ControlPlane
from local_system.gateway import SECRET
from local_system.kubelet import CLIENTS, Kubelets
from local_system.machines import SCRIPT, Machines, Sender, copies_are_apart
from local_system.system import COMMAND_TIMEOUT_S, UP_TIMEOUT_S
from local_system.waiting import eventually
from trilogue.actors.release import RELEASE
from trilogue.cluster.files import RayRun, RunFile

pytestmark = [pytest.mark.long, pytest.mark.guarantee("G1", "G2", "G3", "G5", "G11"), pytest.mark.timeout(5400)]

FILES = Path(__file__).parents[2] / "deploy/kuberay"
ZONES = {"node-a": "zone-a", "node-b": "zone-b", "node-c": "zone-c"}
STORES, HEAD = "trilogue=store", "ray.io/node-type=head"
ALLOWED, REFUSED = 201, 429
CUT_S = 80


def hardware():
    """Yield three nodes, and a network disk for each claim."""
    room = {"cpu": "8", "memory": "32Gi", "pods": "30"}
    for name, zone in ZONES.items():
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}}
        yield {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"capacity": room, "allocatable": room}}
    for k in range(4):
        spec = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "50Gi"}, "hostPath": {"path": "/unused"}}
        yield {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"disk-{k}"}, "spec": spec}


class Cluster:
    """The manual's steps, and a program beside the pods that uses the Services' names."""

    def __init__(self, plane, machines, kubelets):
        self.plane, self.machines, self.kubelets = plane, machines, kubelets
        plane.kubectl("create", "-f", "-", text=yaml.safe_dump_all(hardware()))
        keys = {"auth_token": secrets.token_hex(32), "token": secrets.token_hex(32), "http_key": SECRET}
        plane.kubectl("create", "secret", "generic", "trilogue", *(f"--from-literal={k}={v}" for k, v in keys.items()))
        plane.kubectl("apply", "-f", FILES.with_name("kuberay-disks.yaml"), "-f", FILES)
        (data := machines.root / "disks" / str(CLIENTS) / "data").mkdir()
        (data / "token").write_text(keys["token"])
        names = {str(port): f"trilogue:{port}" for port in (20000, 20001, 20002)}
        RunFile("", str(machines.data), f"{machines.data}/token", "up", RayRun(""), actors=names).write(data / "run.json")
        machines.environment["STEADY_GATEWAYS"] = "trilogue-gateway"
        self.user = None
        self.until_whole("the start")
        self.user = Sender(machines, CLIENTS, "steady_user")

    def pods(self, selector=""):
        return self.plane.items(PODS, selector)

    def running(self, selector):
        return [self.kubelets.pods[pod["metadata"]["name"]] for pod in self.pods(selector)]

    def is_whole(self):
        time.sleep(2)
        pods = self.pods()
        ready = [
            pod
            for pod in pods
            if {"type": "Ready", "status": "True"}.items() <= pod["status"].get("conditions", [{}])[0].items()
        ]
        is_complete = len(ready) == len(pods) == 9 and not any("deletionTimestamp" in pod["metadata"] for pod in pods)
        return is_complete and self.plane.evict(self.pods(STORES)[0], only_ask=True) == ALLOWED

    def until_whole(self, after):
        began_s = time.monotonic()
        eventually(lambda: self.is_whole() and copies_are_apart(self.machines, CLIENTS), UP_TIMEOUT_S, self.description)
        print(f"{after}: whole after {time.monotonic() - began_s:.0f} s{self.waits()}")

    def waits(self):
        return f"; the longest wait was {self.user.until_acked():.1f} s" if self.user else ""

    def description(self):
        logs = (f"{name}: {pod.log.read_text()[-1500:]}" for name, pod in self.kubelets.pods.items())
        return "\n".join([self.plane.kubectl("get", "pods", "-o", "wide"), *logs])


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    app = tmp_path_factory.mktemp("app")
    (app / "app.py").write_text("from local_system.steady_caller import app\n")
    with contextlib.ExitStack() as stack:
        machines = stack.enter_context(Machines(CLIENTS))
        plane = stack.enter_context(ControlPlane(machines.root))
        cluster = Cluster(plane, machines, stack.enter_context(Kubelets(plane, machines, app)))
        yield cluster
        assert cluster.user.check()["wrong"] == []


def check_placement(cluster):
    stores, status = cluster.pods(STORES), cluster.machines.status(CLIENTS)
    assert sorted(pod["spec"]["nodeName"] for pod in stores) == sorted(ZONES)
    for pod in stores:
        assert f"ray.io/availability-zone={ZONES[pod['spec']['nodeName']]}" in pod["spec"]["containers"][0]["args"][0]
    hosts = {one["address"].partition(":")[0] for one in status["actors"].values()}
    assert hosts == {pod["status"]["podIP"] for pod in stores}
    for app in ("trilogue-app", "trilogue-gateway"):
        assert len({pod["spec"]["nodeName"] for pod in cluster.pods(f"app={app}")}) == 2
    assert (len(status["stores"]), len(status["partitions"])) == (6, 3)


def scrape(cluster):
    [job] = yaml.safe_load((FILES.parent / "prometheus.yml").read_text())["scrape_configs"]
    command = [SCRIPT, "run", str(CLIENTS), "curl", "--silent", f"http://{job['static_configs'][0]['targets'][0]}/metrics"]
    return subprocess.run(command, env=cluster.machines.environment, capture_output=True, text=True).stdout


def test_the_application_survives_the_loss_of_the_node_with_the_head_and_a_cut_of_the_head(cluster):
    plane, machines = cluster.plane, cluster.machines
    check_placement(cluster)
    eventually(lambda: 'group="steady"' in scrape(cluster), COMMAND_TIMEOUT_S, "the metrics include the app's")
    [head] = cluster.pods(HEAD)
    node, name = head["spec"]["nodeName"], head["metadata"]["name"]
    survivors = {pod: pod.restarts for pod in cluster.running(STORES) if pod.spec["nodeName"] != node}

    plane.kubectl("taint", "node", node, "node.kubernetes.io/unreachable:NoSchedule")
    cluster.kubelets.power_off(node)
    plane.kubectl("delete", "pod", name, "--wait=false")
    print(f"the loss of the head's node{cluster.waits()}")
    others = [pod for pod in cluster.pods(STORES) if pod["spec"]["nodeName"] != node]
    assert [plane.evict(pod) for pod in others] == [REFUSED, REFUSED]
    assert "room 1: stored on 3 stores" in machines.trilogue(CLIENTS, "send", "room", "a new client, and no head")
    assert [pod["metadata"]["name"] for pod in cluster.pods(HEAD)] == [name], "KubeRay waits for the terminating pod"

    plane.kubectl("delete", "pod", name, "--force")  # Kubernetes does this on a node that is tainted as out of service.
    eventually(lambda: (machines.status(CLIENTS).get("ray") or {}).get("answers"), UP_TIMEOUT_S, cluster.description)
    assert [plane.evict(pod) for pod in others] == [REFUSED, REFUSED]
    plane.kubectl("taint", "node", node, "node.kubernetes.io/unreachable-")
    cluster.kubelets.power_on(node)
    cluster.until_whole("a new head, and the node's return")
    assert {pod: pod.restarts for pod in survivors} == survivors

    [head], stores = cluster.running(HEAD), {pod: pod.restarts for pod in cluster.running(STORES)}
    machines.cut(head.machine)
    time.sleep(CUT_S)
    machines.heal(head.machine)
    cluster.until_whole(f"the head cut off for {CUT_S} s")
    assert {pod: pod.restarts for pod in stores} == stores


def test_an_upgrade_replaces_each_pod_and_an_eviction_waits_until_the_copies_are_apart(cluster):
    plane, image = cluster.plane, "trilogue:next"
    first, *others = cluster.pods(STORES)
    assert [plane.evict(pod) for pod in (first, *others)] == [ALLOWED, REFUSED, REFUSED]
    group = f"ray.io/group={first['metadata']['labels']['ray.io/group']}"
    eventually(lambda: first["metadata"]["name"] not in json.dumps(cluster.pods(group)), COMMAND_TIMEOUT_S, "it is replaced")
    eventually(lambda: plane.evict(others[0], only_ask=True) == ALLOWED, UP_TIMEOUT_S, cluster.description)
    status = cluster.machines.status(CLIENTS)
    at = {one["name"]: one["address"].partition(":")[0] for one in status["stores"]}
    assert {len({at[name] for name in one["stores"]}) for one in status["partitions"]} == {3}
    print(f"an eviction{cluster.waits()}")

    texts = [path.read_text().replace(f"trilogue:{RELEASE}", image) for path in FILES.glob("*.yaml")]
    plane.kubectl("apply", "-f", "-", text="\n---\n".join(texts))
    subprocess.run([FILES / "restart.sh"], env=plane.environment, check=True, timeout=3 * UP_TIMEOUT_S)
    cluster.until_whole("an upgrade")
    assert {pod["spec"]["containers"][0]["image"] for pod in cluster.pods()} == {image}
    check_placement(cluster)
