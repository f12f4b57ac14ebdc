"""Which changes of files `trilogue dev` notices."""

import os
import shutil
from pathlib import Path

import pytest

from trilogue.cli.operations.development_worker import SourceWatch, stamp_of


def write(path: str, text: str = "x = 1") -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.fixture
def watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SourceWatch:
    monkeypatch.chdir(tmp_path)
    for path in ("project/app.py", "project/rules/__init__.py", "new/__init__.py", "shared/a.py", "b.py", "library/c.py"):
        write(path)
    write("project/env/pyvenv.cfg")
    for link, target in (("shared", "../shared"), ("b.py", "../b.py"), ("loop", "."), ("knot", "knot")):
        os.symlink(target, f"project/{link}")
    watch = SourceWatch("project", rest_factor=-1)
    watch.note_import("library/c.py", stamp_of("library/c.py"))
    return watch


CHANGES = {
    "project/app.py": lambda: os.replace("b.py", "project/app.py"),
    "project/rules/__init__.py": lambda: (os.rename("project/rules", "old"), os.rename("new", "project/rules")),
    "project/deep/er/new.py": lambda: write("project/deep/er/new.py"),
    "project/shared/a.py": lambda: shutil.rmtree("shared"),
    "project/shared/new.py": lambda: write("shared/new.py"),
    "project/b.py": lambda: write("b.py", "x = 22"),
    "project/caf\udce9.py": lambda: write("project/caf\udce9.py"),
    "library/c.py": lambda: write("library/c.py", "x = 22"),
    "library/new.py": lambda: write("library/new.py"),
}


@pytest.mark.parametrize("path", CHANGES, ids=ascii)
def test_a_change_is_reported_once(watch: SourceWatch, path: str) -> None:
    assert watch.changes() == set()
    CHANGES[path]()
    assert path in watch.changes()
    assert watch.changes() == set()


def test_other_files_and_environments_are_ignored(watch: SourceWatch) -> None:
    for name in ("web.log", "caf\udce9.txt", ".#app.py", "app.py~", ".git/a.py", "env/a.py", "node_modules/a.py"):
        write(f"project/{name}")
    assert watch.changes() == set()


def test_a_file_that_was_saved_after_a_worker_read_it_is_reported(watch: SourceWatch) -> None:
    write("elsewhere/d.py")
    read = stamp_of("elsewhere/d.py")
    write("elsewhere/d.py", "x = 22")
    watch.note_import("elsewhere/d.py", read)
    assert watch.changes() == {"elsewhere/d.py"}
