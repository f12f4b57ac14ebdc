"""A machine that joins a running system is checked before it gets stores."""

import pytest

from trilogue.cli.operations.certs import issue
from trilogue.client import Unavailable
from trilogue.cluster.config.placement import RayNode
from trilogue.cluster.control import ray_deployment
from trilogue.cluster.files import ClusterRecord, Desired, Places, actor_names, read_record


def test_a_machine_gets_stores_only_once_it_has_the_certificates(monkeypatch, tmp_path):
    def on_new_machine(nodes, task, *arguments):
        return {node.host: task(*arguments) for node in nodes if node.host == "new"}

    monkeypatch.setattr(ray_deployment, "living_nodes", lambda: [RayNode("1", "old"), RayNode("2", "new")])
    monkeypatch.setattr(ray_deployment, "_marked", list)
    monkeypatch.setattr(ray_deployment, "on_each", on_new_machine)
    monkeypatch.setattr(ray_deployment.RayDeployment, "_check_new", lambda *_: None)
    record = ClusterRecord("c", 7, 1, 1, 0, "now", 0, 1, 1, tls=str(tmp_path / "system"))._replace(stores=2)
    record = record._replace(places=Places({"store-1": "old"}, dict.fromkeys(actor_names(record), 1)))
    data = tmp_path / "data"
    deployment = ray_deployment.RayDeployment(Desired(record, str(data), "token", "0.0.0.0", ()), "1", (int, int, int), None)

    with pytest.raises(Unavailable, match=f"new gets no stores until it has usable certificates: copy {record.tls} "):
        deployment.change(record)
    assert read_record(data) is None
    issue(tmp_path)
    assert deployment.change(record).places.hosts == {"store-1": "old", "store-2": "new"}
