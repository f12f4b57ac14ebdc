"""The public surface as lines of text, and the command that updates its snapshot, `tests/compat/surface.txt`.

    python tests/support/public_surface.py [LINE ...]

The command writes the present names, signatures, commands, flags, routes, metrics and environment variables. JSON keys
need a running system, so a failing test prints them as LINE arguments. Remove a JSON key by editing the snapshot.
`tests/compat/test_released_surfaces.py` decides whether a removal is allowed.

Each line is one promise, so that parallel additions merge. `requires` lines are the reverse: a parameter may become optional,
but an existing function or command must not get a new required one.
"""

import ast
import dataclasses
import enum
import importlib
import inspect
import re
import shlex
import sys
import typing
from collections.abc import Iterator
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
SNAPSHOT = ROOT / "tests" / "compat" / "surface.txt"
UPDATE = "python tests/support/public_surface.py"
PACKAGES = ("trilogue.client", "trilogue.cluster", "trilogue.cluster.gateway", "trilogue.testing")
ADAPTERS = (
    "trilogue.client.agents.langgraph.TrilogueSaver",
    *(f"trilogue.client.agents.openai.{name}" for name in ("TrilogueSession", "run_agent", "with_context")),
)
RETURNED_ONLY = {"Cluster", "Context", "Subscription", "SyncSubscription", "Workers"}
"""Programs receive instances of these classes. Their constructors are internal."""
PROTOCOL_METHODS = re.compile(r"__(a?enter|a?exit|a?iter|a?next|await|call|len|getitem|contains)__")
REQUIRES = " requires "

# ---------------------------------------------------------------------- Python


def _python() -> Iterator[str]:
    # The root's names are aliases, so their members are listed only in the packages below.
    yield from (f"python trilogue.{name}" for name in importlib.import_module("trilogue").__all__)
    paths = [f"{package}.{name}" for package in PACKAGES for name in importlib.import_module(package).__all__]
    for path in (*paths, *ADAPTERS):
        module, _, name = path.rpartition(".")
        value, owner = getattr(importlib.import_module(module), name), f"python {path}"
        yield owner
        if inspect.isclass(value):
            yield from _class(owner, value)
        elif inspect.isfunction(value):
            yield from _function(owner, value)


def _class(owner: str, cls: type) -> Iterator[str]:
    bases = [base for base in cls.__mro__ if base.__name__ != "FixedLimits"]
    yield from (f"{owner} extends {base.__name__}" for base in bases[1:-1] if not base.__name__.startswith("_"))
    if issubclass(cls, tuple):
        yield f"{owner} unpacks as {', '.join(cls._fields)}"
    if issubclass(cls, enum.Enum):
        yield from (f"{owner}.{member.name} = {member.value!r}" for member in cls)
    elif cls.__name__ not in RETURNED_ONLY:
        yield from _constructors(owner, cls)
    for base in (base for base in bases if base.__module__.startswith("trilogue.")):
        for name in {*vars(base), *inspect.get_annotations(base), *_assigned_attributes(base)}:
            if name.isidentifier() and (not name.startswith("_") or PROTOCOL_METHODS.fullmatch(name)):
                yield f"{owner}.{name}"
                if inspect.isfunction(member := getattr(cls, name, None)) or inspect.ismethod(member):
                    yield from _function(f"{owner}.{name}", member)


def _constructors(owner: str, cls: type) -> Iterator[str]:
    constructor = cls.__new__ if issubclass(cls, tuple) else cls.__init__
    if inspect.isfunction(constructor):
        for number, form in enumerate(typing.get_overloads(constructor) or [constructor], 1):
            yield from _function(f"{owner}()" if number == 1 else f"{owner}(form-{number})", form)


def _syntax(function: Any) -> ast.AST:
    source = inspect.getsource(function)
    return ast.parse(f"class Indented:\n{source}" if source.startswith(" ") else source)


def _assigned_attributes(cls: type) -> set[str]:
    """The attributes that a handwritten `__init__` assigns."""
    constructor = vars(cls).get("__init__")
    if not inspect.isfunction(constructor) or dataclasses.is_dataclass(cls):
        return set()
    nodes = ast.walk(_syntax(constructor))
    stored = (node for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store))
    return {node.attr for node in stored if ast.unparse(node.value) == "self"}


def _function(owner: str, function: Any) -> Iterator[str]:
    plain = inspect.unwrap(function)
    kind = "coroutine" if inspect.iscoroutinefunction(plain) else "async generator" if inspect.isasyncgenfunction(plain) else ""
    yield owner
    yield f"{owner} is a {kind or 'plain'} function"
    parameters = [one for one in inspect.signature(function).parameters.values() if one.name not in ("self", "cls", "_cls")]  # noqa: TID251
    for position, one in enumerate(parameters):
        if one.kind is one.KEYWORD_ONLY and one.name.startswith("_"):  # A private field of a dataclass.
            continue
        if one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD):
            yield f"{owner} takes {one.kind.description} arguments"
            continue
        if one.kind is not one.POSITIONAL_ONLY:
            yield f"{owner} takes {one.name}="
        if one.kind is not one.KEYWORD_ONLY:
            yield f"{owner} takes {one.name} at position {position}"
        if one.default is one.empty:
            yield f"{owner}{REQUIRES}{one.name}"


# ---------------------------------------------------------------------- commands, HTTP, metrics


def _commands() -> Iterator[str]:
    import typer

    from trilogue.cli.main import app

    yield from _command("command trilogue", typer.main.get_command(app))
    for plugin in entry_points(group="trilogue.commands"):
        yield from _command(f"command trilogue {plugin.name}", typer.main.get_group(plugin.load()))


def _command(owner: str, command: Any) -> Iterator[str]:
    yield owner
    arguments = [one for one in command.params if one.param_type_name == "argument"]
    for one in command.params:
        if one in arguments:
            names, form = [f"argument {arguments.index(one)}"], ""
        else:
            names, form = [*one.opts, *one.secondary_opts], "" if one.is_flag else " VALUE"
        for name in (name for name in names if not name.endswith("-completion")):
            yield f"{owner} takes {name}{form}"
            yield from (f"{owner} takes {name} {choice}" for choice in _choices(command, one.name))
            if one.multiple or one.nargs == -1:
                yield f"{owner} takes {name} repeatedly"
        if one.required:
            yield f"{owner}{REQUIRES}{names[0]}"
    yield from (f"{owner} prints JSON key {key}" for key in _literal_keys(command))
    for name, subcommand in getattr(command, "commands", {}).items():
        if not subcommand.hidden:
            yield from _command(f"{owner} {name}", subcommand)


def _literal_keys(command: Any) -> Iterator[str]:
    """The keys of a report that the command builds in place, as in `end_with({"seq": seq}, …)`."""
    for node in ast.walk(_syntax(command.callback)) if command.callback else ():
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "end_with" and isinstance(node.args[0], ast.Dict):
            yield from (key.value for key in node.args[0].keys if isinstance(key, ast.Constant))


def _choices(command: Any, parameter: str) -> list[str]:
    kind = typing.get_type_hints(inspect.unwrap(command.callback)).get(parameter) if command.callback else None
    return [member.value for member in kind] if isinstance(kind, enum.EnumType) else []


def _routes() -> Iterator[str]:
    from trilogue.cluster.gateway import Gateway
    from trilogue.gateway.static_files import static_file

    for path, methods in Gateway()._routes.items():
        if not path.startswith("/console/api/"):  # These routes are private to the console's page.
            yield from (f"route {method} /v1/{path}" for method in methods)
    yield from (f"route GET {path}" for path in ("/", "/console", "/console/") if static_file(path))
    source = inspect.getsource(Gateway)
    yield from (f"route GET {path}" for path in re.findall(r'\bpath == "(/[\w/]*)"', source))


def _metrics() -> Iterator[str]:
    from trilogue.cluster.metrics.definitions import METRICS, PREFIX

    for metric in METRICS:
        yield f"metric {PREFIX}{metric.name} is a {metric.kind}"
        if metric.label:
            yield f"metric {PREFIX}{metric.name} has label {metric.label}"


def _sources() -> Iterator[Path]:
    return (path for marker in ROOT.glob("*/py.typed") for path in marker.parent.rglob("*.py"))


def _environment() -> Iterator[str]:
    for path in _sources():
        yield from (f"environment {name}" for name in re.findall(r'"(TRILOGUE_[A-Z_]+)"', path.read_text()))


def _benchmark_keys() -> Iterator[str]:
    """The keys of `trilogue bench … --json`. They are read from the source, because running every benchmark takes minutes."""
    from trilogue.bench.output import report

    for cls in (report.BenchResult, report.Latency, report.CpuUs, report.BaselineFigures):
        yield from (f"benchmark {cls.__name__} has {field.name}" for field in dataclasses.fields(cls) if field.name != "own")
    for path in (ROOT / "bench").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "result" and node.args:
                yield from (f"benchmark {node.args[0].value} has {keyword.arg}" for keyword in node.keywords if keyword.arg)


def current() -> set[str]:
    """Every line that can be found without a running system."""
    return {*_python(), *_commands(), *_routes(), *_metrics(), *_environment(), *_benchmark_keys()}


# ---------------------------------------------------------------------- comparing


def snapshot() -> set[str]:
    return set(SNAPSHOT.read_text().splitlines())


def breaks(promised: set[str], found: set[str]) -> list[str]:
    """The changes that can stop a program written against `promised`. JSON keys are left to `check_json`."""
    removed = [line for line in promised - found if REQUIRES not in line and not line.startswith("json ")]
    required = [line for line in found - promised if REQUIRES in line and line.partition(REQUIRES)[0] in promised]
    return sorted([*(f"removed: {line}" for line in removed), *(f"newly required: {line}" for line in required)])


def json_keys(value: Any, path: str = "") -> Iterator[str]:
    """The path of every key. `[]` stands for the items of a list, `*` for a key that is a number or an actor's name."""
    if isinstance(value, list):
        for item in value:
            yield from json_keys(item, f"{path}[]")
    elif isinstance(value, dict):
        for key, item in value.items():
            name = "*" if re.fullmatch(r"(store-|session-)?\d+", key) else key
            yield f"{path}.{name}"
            yield from json_keys(item, f"{path}.{name}")


_DEPENDS_ON_STATE = re.compile(
    r"\.actors\.[^.]+\.(refusals|counts\.refusals|took_ms|workers|worker_versions|vacant_slots|workers_silent_s|record|losses|troubles|gave_up"
    r"|register\.gone)[.\[]"
    r"|\.actors\.[^.]+\.(damage|index\.indexed_upto)[.\[]|\.register\.gone\."
    r"|\.left_behind\.|\.problems\[|\.balance|\.last_backup\.|\.actors\.[^.]+\.(balance\.|last_backup\.|move\[)"
)
"""Parts of reports whose keys depend on what has happened; `record` is a stored format, which the golden files guard."""


def check_json(command: str, report: Any) -> None:
    """Fail unless the output of `trilogue COMMAND --json` has exactly the keys in the snapshot."""
    prefix = f"json {command}: "
    found = {prefix + key for key in json_keys(report) if not _DEPENDS_ON_STATE.match(key)}
    promised = {line for line in snapshot() if line.startswith(prefix)}
    assert not promised - found, (
        f"JSON keys were removed; restore them, or delete them from the snapshot: {sorted(promised - found)}"
    )
    assert not found - promised, f"There are new JSON keys. Add them with:\n{UPDATE} {shlex.join(sorted(found - promised))}"


def update(json_lines: list[str]) -> int:
    """Update the snapshot, and return the exit code."""
    promised, found = snapshot(), current()
    if wrong := [line for line in json_lines if not re.fullmatch(r"json [^:\n]+: \..+", line)]:
        print(f"not a JSON key: {wrong[0]!r}\n\n{__doc__}", file=sys.stderr)
        return 2
    lines = {*found, *json_lines, *(line for line in promised if line.startswith("json "))}
    SNAPSHOT.write_text("".join(f"{line}\n" for line in sorted(lines)))
    print(*breaks(promised, found), f"{len(lines - promised)} lines were added to {SNAPSHOT.name}", sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(update(sys.argv[1:]))
