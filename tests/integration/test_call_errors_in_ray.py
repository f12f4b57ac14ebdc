"""The error of a failed call, as Ray wraps it when it leaves a task."""

import pytest
from ray.exceptions import RayError, RayTaskError

from trilogue.client import CallFailed
from trilogue.commits.calls.outcomes import describe_error, error_of_failure

pytestmark = pytest.mark.part("programs")


@pytest.mark.parametrize("original", [ValueError("no money"), Exception("no money")], ids=repr)
def test_a_call_error_keeps_its_details_when_a_ray_task_raises_it(original: Exception) -> None:
    error = error_of_failure(describe_error(original)._replace(traceback="in withdraw"))
    received = RayError.from_bytes(RayTaskError("task", "", error, "worker", 1, "127.0.0.1").to_bytes()).as_instanceof_cause()
    assert isinstance(received, CallFailed)
    assert isinstance(received, type(original))
    assert (received.type_name, received.message, received.traceback) == (type(original).__name__, "no money", "in withdraw")
