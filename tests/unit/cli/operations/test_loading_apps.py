"""The loader of `dev`, `handlers run` and `up --app`: it runs the source on disk, and says where that fails."""

import os
import py_compile
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from trilogue.actors.protocol.errors import LaunchError, UsageError
from trilogue.cli.operations.handler_groups import load_group


@pytest.fixture
def rules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "loaded").mkdir()
    (tmp_path / "loaded/main.py").write_text("from trilogue.cluster import App\nfrom . import rules\napp = App(rules.NAME)")
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path / "loaded/rules.py"
    for name in ("loaded", "loaded.main", "loaded.rules"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("line", "kind", "text"),
    [
        ("import decimall", UsageError, "ModuleNotFoundError: No module named 'decimall'"),
        ("import loaded.mai", UsageError, "ModuleNotFoundError"),
        ("from json import lods", LaunchError, "ImportError"),
        ("x = = 1", LaunchError, "SyntaxError: invalid syntax"),
        ("x = 1\0", LaunchError, "SyntaxError: the file contains a null byte"),
        ("eval('= 1')", LaunchError, "SyntaxError"),
        ("open('/no/such/file')", LaunchError, "FileNotFoundError"),
        ("import json; json.loads('')", LaunchError, "JSONDecodeError"),
        ("raise SystemExit(0)", LaunchError, "SystemExit: 0"),
        ("from trilogue.cluster import App; App('')", UsageError, ""),
    ],
)
def test_a_failed_import_names_its_file_and_line(rules: Path, line: str, kind: type[Exception], text: str, capsys) -> None:
    rules.write_text(f"NAME = 'shop'\n\n{line}\n")
    with pytest.raises(kind) as raised:
        load_group("loaded.main:app")
    assert f"{rules}, line 3: {text}" in str(raised.value)
    assert 'main.py", line 2' in capsys.readouterr().err


@pytest.mark.parametrize("target", ["loaded.mian:app", "laoded.main:app", "./loaded/main.py:app", ":app"])
def test_a_wrong_target_gets_advice(rules: Path, target: str) -> None:
    with pytest.raises(UsageError, match="write MODULE:APP"):
        load_group(target)


def test_stale_bytecode_is_ignored(rules: Path) -> None:
    for name in ("old", "new"):
        rules.write_text(f"NAME = {name!r}")
        os.utime(rules, (1e9, 1e9))
        if name == "old":
            py_compile.compile(str(rules), invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
    assert load_group("loaded.main:app").name == "new"
