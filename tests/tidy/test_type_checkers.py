"""mypy and pyright accept the manual's complete programs and reject wrong ones, in a folder outside the checkout."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from importlib.resources import files
from pathlib import Path

import pytest

pytestmark = pytest.mark.part("programs")

ROOT = Path(__file__).resolve().parents[2]
MISTAKES = """
from dataclasses import dataclass, field

from trilogue import App, Client, Context, DurableDict, SyncClient
from trilogue import Contxt  # wrong
from trilogue.client import Clinet  # wrong
from trilogue.cluster import lanch  # wrong
from trilogue.cluster.gateway import Gatway  # wrong
from trilogue.testing import TestSytem  # wrong

app = App("lamps")

@app.actor
@dataclass
class Lamp:
    levels: DurableDict[int, int] = field(default_factory=DurableDict)

    def dim(self, level: int) -> None: ...

async def typed(client: Client, sync: SyncClient) -> None:
    await client.actor(Lamp, "1")[Lamp.dim]("low")  # wrong
    app.state(client, "Lamp/1").levels  # wrong
    await app.ids(sync, Lamp)  # wrong

async def verbs(ctx: Context) -> str:
    lamp = ctx.actor(Lamp, "1")
    lamp[Lamp.dim].send(1)
    lamp[Lamp.dim].send("low")  # wrong
    await lamp[Lamp.dim].send(1)  # wrong
    await lamp[Lamp.dim].start("low")  # wrong
    lamp[Lamp.dim].start(1)  # wrong
    handle = await lamp[Lamp.dim].start(1)
    return await handle.result()  # wrong

async def untyped(client, sync):
    print(app.state(sync, "Lamp/1").levels, app.ids(sync, Lamp)[0], app.table(sync, Lamp).num_rows)
    print(app.rebuild(sync, Lamp).__doc__, next(app.batches(sync, Lamp)))
    print(await app.state(client, "Lamp/1"), await app.ids(client, Lamp), await app.rebuild(client, Lamp))
    print(await app.table(client, Lamp), await anext(app.batches(client, Lamp)))
"""
# Reading these libraries would take mypy most of its time, and pyarrow has no type hints.
MYPY_SETTINGS = """
[mypy]
check_untyped_defs = True
[mypy-ray.*,pyarrow.*,numpy.*,langgraph.*,langchain_core.*,agents.*,openai.*,pytest.*,rich.*,redis.*,opentelemetry.*]
follow_imports = skip
ignore_missing_imports = True
"""


def examples() -> Iterator[tuple[str, str]]:
    """Yield the file name and the code of each example that uses trilogue."""
    yield "three_children.py", (ROOT / "tests/support/three_children.py").read_text()
    for path in ROOT.glob("examples/*.py"):
        yield f"example_{path.name}", path.read_text()
    for page in (ROOT / "README.md", *ROOT.glob("docs/**/*.md")):
        blocks = re.findall(r'^```python(?: title="(.+?)")?\n(.*?)^```', page.read_text(), re.MULTILINE | re.DOTALL)
        if page.match("guides/actors/testing.md"):  # Its examples form two files, each of which defines an app.
            codes = [code for _, code in blocks]
            _, second = (at for at, code in enumerate(codes) if "app = App(" in code)
            blocks = [("", "\n".join(some)) for some in (codes[:second], codes[second:])]
        name = re.sub(r"\W", "_", page.relative_to(ROOT).with_suffix("").as_posix())
        for number, (title, code) in enumerate(blocks):
            if "trilogue" in code:
                yield title or f"{name}_{number}.py", code


def output_of(*command: str, cwd: Path) -> str:
    done = subprocess.run([sys.executable, "-m", *command], cwd=cwd, capture_output=True, text=True)
    assert done.returncode in (0, 1), done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def programs(tmp_path: Path) -> Path:
    """A folder with `MISTAKES`, and with the examples that define every name that they use."""
    for name, code in examples():
        (tmp_path / name).write_text(code)
    undefined = json.loads(output_of("ruff", "check", "--isolated", "--select=F821", "--output-format=json", cwd=tmp_path))
    for fragment in {one["filename"] for one in undefined}:
        Path(fragment).unlink()
    expected = {"bank.py", "README_1.py", "shop.py", "test_shop.py", "docs_guides_actors_testing_0.py"}
    assert expected <= {path.name for path in tmp_path.iterdir()}
    (tmp_path / "mistakes.py").write_text(MISTAKES)
    return tmp_path


def mypy(folder: Path) -> list[str]:
    (folder / "mypy.ini").write_text(MYPY_SETTINGS)
    return [line for line in output_of("mypy", ".", cwd=folder).splitlines() if ": error: " in line]


def pyright(folder: Path) -> list[str]:
    """Run the bundled checker directly. Its Python wrapper can look for updates and download other versions."""
    script = str(files("pyright") / "dist" / "index.js")
    command = ["node", script, "--outputjson", "--pythonpath", sys.executable, "."]
    report = json.loads(subprocess.run(command, cwd=folder, capture_output=True, text=True).stdout)
    findings = report["generalDiagnostics"]
    return [f"{Path(one['file']).name}:{one['range']['start']['line'] + 1}: {one['message']}" for one in findings]


@pytest.mark.parametrize("checker", [mypy, pyright])
def test_a_type_checker_reports_each_mistake_and_nothing_in_the_manual(checker, programs):
    findings = [one for one in checker(programs) if '"sklearn.' not in one]  # The tests do not install scikit-learn.
    wrong = {f"mistakes.py:{number}" for number, line in enumerate(MISTAKES.splitlines(), 1) if line.endswith("# wrong")}
    assert [one for one in findings if one.partition(": ")[0] not in wrong] == []
    assert {one.partition(": ")[0] for one in findings} == wrong
