"""Only the listed files depend on the internals of Python or of another package, and only in the listed ways.

Such code breaks silently with another version. Prefer an explicit option to a new entry, and never decide from bytecode, lines
or paths what a program means.
"""

import re
from pathlib import Path

import pytest

from internals import Internal, defined_names, nodes_of, uses_of_internals

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = (
    "root",
    "wire",
    "actors",
    "values",
    "commits",
    "client",
    "durable",
    "cluster",
    "data_tools",
    "gateway",
    "cli",
    "testing",
    "bench",
)
FRAMES, CODE, BYTECODE, GC, PRIVATE, PATHS = Internal

ALLOWED = {
    # Advice for a failed import
    "root/__init__.py": {FRAMES, CODE},
    # Sockets, forks, gevent and TLS
    "actors/journal/media/redis_server.py": {PRIVATE},
    "actors/runtime/forks.py": {PRIVATE},
    "actors/runtime/green_threads.py": {PRIVATE},
    "client/outbox/sqlite_file.py": {PRIVATE},
    "gateway/serving/https.py": {PRIVATE},
    "gateway/serving/server.py": {PRIVATE},
    # Failures that nobody has retrieved, and the end of a program
    "client/outbox/failures.py": {PRIVATE},
    "client/outbox/thread_future.py": {PRIVATE},
    "client/program_end.py": {FRAMES},
    # Fewer pauses of the collector
    "actors/runtime/process.py": {GC},
    "bench/load/callers.py": {GC},
    "bench/load/driver.py": {GC},
    "cli/main.py": {GC},
    "gateway/heavy_work.py": {GC},
    # Type hints, and the classes of values and states
    "values/type_hints/annotations.py": {CODE},
    "values/collections/base.py": {FRAMES, PRIVATE},
    "values/decoder.py": {CODE},
    "values/tables/pandas_layout.py": {PRIVATE},  # Without pandas' blocks, it reads column by column.
    "cluster/app.py": {FRAMES},
    "durable/states.py": {CODE},
    # Comparing and shipping functions
    "durable/replay/inputs.py": {CODE},
    "durable/replay/once.py": {CODE},
    "durable/replay/step_changes.py": {CODE},
    "durable/replay/code_changes.py": {CODE, BYTECODE},
    "values/comparing/functions.py": {CODE, BYTECODE},
    "values/comparing/step_inputs.py": {CODE},
    "values/comparing/surroundings.py": {CODE, GC},
    "values/type_hints/models.py": {FRAMES, CODE, BYTECODE},
    "cluster/reloading.py": {FRAMES, CODE, PRIVATE},
    "cluster/on_ray/shipping.py": {CODE},
    "durable/handlers/group.py": {CODE},
    # The places that warnings and errors name, and the files that a command reloads
    "actors/protocol/caller_warnings.py": {FRAMES},
    "cli/operations/development_worker.py": {PATHS},
    "cli/operations/user_code.py": {FRAMES, CODE, PATHS},
    "durable/handlers/tracebacks.py": {FRAMES, BYTECODE},
    "testing/system.py": {FRAMES},
    # The replay, and its virtual time in tests
    "durable/replay/asyncio_internals.py": {FRAMES, CODE, GC, PRIVATE},
    "durable/replay/recorded_errors.py": {FRAMES, BYTECODE, GC},
    "testing/loops.py": {FRAMES, CODE},
    # The places of events, whose digests journals hold
    "durable/handlers/context.py": {FRAMES, CODE},
    "durable/replay/code_positions.py": {FRAMES, CODE, BYTECODE},
    "durable/replay/old_journals.py": {FRAMES, CODE},
    # OpenAI's packages, whose minor versions are pinned
    "durable/agents/openai.py": {PRIVATE},
    "durable/agents/openai_models.py": {PRIVATE},
    "durable/agents/openai_runner.py": {PRIVATE},
    # Ray, where a missing name costs one feature and a warning
    "data_tools/export/datasource.py": {PRIVATE},
    "cluster/machines.py": {PRIVATE},
    "cluster/on_ray/ray_start.py": {PRIVATE},
    "cluster/ray_support/ray_auth.py": {PRIVATE},
    "cluster/steps/ray_steps.py": {FRAMES, PRIVATE},
    # An error code of Kafka's client
    "bench/peers/on_kafka.py": {PRIVATE},
}


@pytest.fixture(scope="module")
def used() -> dict[tuple[str, Internal], str]:
    """One example of each kind of use, by file and kind."""
    paths = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    files = {str(path.relative_to(ROOT)): nodes_of(path.read_text()) for path in paths}
    own_names = set().union(*map(defined_names, files.values()))
    return {(file, kind): name for file, nodes in files.items() for kind, name in uses_of_internals(nodes, own_names)}


def test_only_the_listed_files_use_internals(used):
    assert [f"{file} uses {kind}: {name}" for (file, kind), name in used.items() if kind not in ALLOWED.get(file, ())] == []


def test_each_entry_is_still_needed(used):
    assert [f"{file}: {kind}" for file, kinds in ALLOWED.items() for kind in kinds if (file, kind) not in used] == []


def test_only_one_module_of_the_replay_and_the_worker_looks_into_tasks():
    inside = re.compile(r'(get|has)attr\([^,]+, "_[a-z]|_fut_waiter|cr_frame|cr_await|f_locals|get_referents|vars\(loop')
    paths = [path for folder in ("handlers", "replay", "workers") for path in (ROOT / "durable" / folder).rglob("*.py")]
    assert [path.name for path in paths if inside.search(path.read_text())] == ["asyncio_internals.py"]


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("import sys\nsys._getframe(1)", FRAMES),
        ("from inspect import currentframe as here", FRAMES),
        ("import inspect as looking\nlooking.stack()", FRAMES),
        ("error.__traceback__.tb_frame", FRAMES),
        ("getattr(work, 'cr_frame', None)", FRAMES),
        ("function.__code__.co_firstlineno", CODE),
        ("def read():\n    import dis", BYTECODE),
        ("code.co_exceptiontable", BYTECODE),
        ("frame.f_lasti", BYTECODE),
        ("from gc import get_referrers", GC),
        ("from agents.usage import _own", PRIVATE),
        ("import ray._private.state", PRIVATE),
        ("import ray.actor\nray.actor.ActorMethod._own", PRIVATE),
        ("sys.modules.get('ray._raylet')", PRIVATE),
        ("task._fut_waiter", PRIVATE),
        ("hasattr(future, '_unknown')", PRIVATE),
        ("import ctypes\nctypes.pythonapi.Py_IncRef", PRIVATE),
        ("'-packages' in path", PATHS),
        ("other._own, row._replace(), self.__dict__", None),
        ("from trilogue.client import _own", None),
        ("'Not in site-packages, and without `f_back`.'", None),
    ],
)
def test_each_kind_of_use_is_detected(source, kind):
    assert {found for found, _ in uses_of_internals(nodes_of(source), {"_own"})} == {kind} - {None}
