"""The one-line form of a remote error names its cause, however long the traceback is."""

import pytest

from trilogue.cluster.terminal import one_line

pytestmark = pytest.mark.part("programs")


@pytest.mark.parametrize("where", ["task", "constructor"])
def test_a_remote_error_is_reduced_to_its_machine_and_its_cause(users_ray, where):
    import ray

    def load():
        try:
            {}["first"]
        except KeyError as error:
            raise ImportError("no module named 'zlib_ng'\nin this environment") from error

    class Store:
        def __init__(self):
            load()

        async def ready(self):
            pass

    remote = ray.remote(num_cpus=0)
    started = remote(load if where == "task" else Store).remote()
    with pytest.raises(ray.exceptions.RayError) as raised:
        ray.get(started if where == "task" else started.ready.remote())
    host = ray.util.get_node_ip_address()
    assert one_line(raised.value) == f"on {host}: ImportError: no module named 'zlib_ng' in this environment"
