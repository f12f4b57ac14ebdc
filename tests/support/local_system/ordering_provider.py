"""Ray's fake provider for its autoscaler, which orders each node from the test instead of starting it on the head's machine."""

import json
from pathlib import Path
from unittest import mock

from ray.autoscaler._private.fake_multi_node.node_provider import FakeMultiNodeProvider


class Order:
    """A file with the variables of a node. It exists for as long as the autoscaler wants that node."""

    def __init__(self, path: Path, variables: dict[str, str]) -> None:
        self._path = path
        draft = path.with_suffix(".draft")
        draft.write_text(json.dumps(variables))
        draft.rename(path)

    def kill_all_processes(self, **_: object) -> None:
        self._path.unlink()


class OrderingProvider(FakeMultiNodeProvider):
    def create_node_with_resources_and_labels(self, *arguments, **options):
        path = Path(self.provider_config["order"])
        with mock.patch("ray._private.node.Node", lambda parameters, **_: Order(path, parameters.env_vars)):
            super().create_node_with_resources_and_labels(*arguments, **options)
