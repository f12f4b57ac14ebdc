"""Only `actors/runtime/private_files.py` and `tempfile` create files and folders, so that all of them are private."""

import ast
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("wire", "actors", "values", "commits", "client", "durable", "cluster", "data_tools", "gateway", "cli", "testing")
CREATES = re.compile(
    r".*\.(mkdir|makedirs|mknod|write_text|write_bytes|create_dir|open_output_stream|open_append_stream|write_dataset)\(.*"
    r"|.*\.touch\(((mode=)?\d+|exist_ok=.*)?\)|shutil\.(copy|copy2|copyfile|copytree|move)\(.*|pq\.write_table\(.*"
    r"|os\.open\(.*(CREAT|TMPFILE|flags).*|sqlite3\.connect\((?!'').*|.*FileHandler\(.*"
    r"|(open\(.*, |[^ ]*\.open\(|pa\.OSFile\(.*, )(mode=)?'[bt]?[wax][bt+]*'(?!.*opener=private).*"
)
EXCEPTIONS = {
    "actors/runtime/private_files.py": ("",),
    "actors/runtime/sqlite.py": ("sqlite3.connect",),  # It has created the file.
    "actors/migrations/outbox.py": ("sqlite3.connect",),  # The file exists.
    "actors/net/tls.py": ("open(os.memfd_create",),
    "cli/operations/app_deployer.py": ("Path(name_file).write_bytes",),  # `tempfile` has created it.
    "data_tools/external_files/file_trees.py": ("self.system.", "pa.OSFile"),  # A local file has been created for Arrow.
    "cluster/files.py": ("os.open(temporary, flags, 420)", "open(descriptor"),  # `is_public`
    "cluster/metrics/dashboard.py": ("directory.mkdir",),  # Grafana reads it.
    "cluster/on_ray/head.py": ("path.mkdir(FOLDER_MODE)", "temp_dir.mkdir(FOLDER_MODE)"),  # In /tmp, they must be new.
    "cluster/terminal.py": ("open(os.devnull",),
}


def creations(source: str) -> list[str]:
    names = r"open|mk\w+|makedirs|write_\w+|create_dir|open_\w+|touch|copy\w*|move|connect|OSFile|\w*FileHandler"
    if not re.search(rf"\b({names})\(", source):
        return []
    calls = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    # Without their receivers' and arguments' own calls, which are judged by themselves.
    named = (call for call in calls if re.fullmatch(names, getattr(call.func, "attr", getattr(call.func, "id", ""))))
    return [text for text in map(ast.unparse, named) if CREATES.fullmatch(text)]


def test_no_other_code_creates_a_file_or_a_folder() -> None:
    found = [
        f"{name}: {call}"
        for folder in FOLDERS
        for path in (ROOT / folder).rglob("*.py")
        for call in creations(path.read_text())
        if not call.startswith(EXCEPTIONS.get(name := str(path.relative_to(ROOT)), ()))
    ]
    assert found == [], "use `private`, `create_file` or `create_folder`"


def test_the_usual_ways_of_creating_one_are_noticed() -> None:
    bad = """
open(p, "w"); open(p, mode="ab"); p.open("x"); p.write_text(t); p.touch(); p.parent.mkdir(); os.makedirs(p); shutil.copy(p, q)
os.open(p, os.O_CREAT); sqlite3.connect(p); pq.write_table(t, p); logging.FileHandler(p)
"""
    assert len(creations(bad)) == bad.count("(")
    assert creations('open(p); open(p, "rb"); open(p, "wb", opener=private); sqlite3.connect(""); client.open()') == []
