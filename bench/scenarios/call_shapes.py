"""The closed loops of `trilogue bench calls`, in the order in which they run."""

from typing import Final

from trilogue.bench.load.driver import Shape
from trilogue.bench.load.workflows import Method, Unit, WorkflowShape

WARM_UP: Final = Shape("warm-up", "warming up", "call", 8, 8)
LONE: Final = Shape("lone", "1 caller", "call", 1, 1)
CALLERS: Final = Shape("callers", "64 callers", "call", 64, 64)
READ_ONLY: Final = Shape("read-only", "64 callers, read-only", "read-only", 64, 64)
NEW_ACTORS: Final = Shape("new-actors", "256 callers, 10,000 new actors", "call", 256, 10_000)
COUNTER_SHAPES: Final = (LONE, CALLERS, READ_ONLY, NEW_ACTORS)  # READ_ONLY reads the counters of the preceding workload


def _workflow(name: str, title: str, method: Method, *, parts: int, callers: int, unit: Unit) -> WorkflowShape:
    # Each caller has one session name, from which it derives the names of its new actors.
    return WorkflowShape(name, title, "workflow", callers, sessions=callers, method=method, parts=parts, unit=unit)


WORKFLOW_WARM_UP: Final = _workflow(WARM_UP.name, WARM_UP.title, "await_children", parts=2, callers=8, unit="calls")
FAN_OUT: Final = _workflow("fan-out", "children, 1,000 at once", "gather_children", parts=1_000, callers=1, unit="children")
WORKFLOW_SHAPES: Final = (
    _workflow("one-step", "64 callers, 1 step", "run_steps", parts=1, callers=64, unit="calls"),
    _workflow("five-steps", "64 callers, 5 steps", "run_steps", parts=5, callers=64, unit="calls"),
    _workflow("three-children", "64 callers, 3 children", "await_children", parts=3, callers=64, unit="calls"),
    _workflow("lone-steps", "steps, 500 in a row", "run_steps", parts=500, callers=1, unit="steps"),
    _workflow("lone-children", "children, 200 in a row", "await_children", parts=200, callers=1, unit="children"),
    FAN_OUT,
)
