"""In a real Jupyter kernel, one version of an app's code runs, and the user can tell which."""

import os
import textwrap

import pytest
from jupyter_client.manager import start_new_kernel

from local_system.scripts import DEADLINE_S, Scripts

START = """
from trilogue import App, SyncClient, launch
cluster, client = launch(in_process=True, data="data", allow_tmpfs=True), SyncClient().open()

def answers(count):
    print(*{client.actor(Chat, id).ask().text for id in range(count)})
"""
APP = """
from dataclasses import dataclass
from trilogue import App, Context
app, SUFFIX = App("notebook"), ""
"""
RESOURCE = """
@app.resource
def model():
    return "{}" + SUFFIX
"""
VALUE = """
@dataclass
class Answer:
    text: str
"""
CLASS = """
@app.actor
@dataclass
class Chat:
    {0}: int = 0
    @staticmethod
    def __migrate__(fields):
        return {{}}
    def ask(self, ctx: Context) -> Answer:
        return Answer("{0}-" + ctx.resource(model))
"""


def program(version, model):
    return APP + RESOURCE.format(model) + VALUE + CLASS.format(version)


@pytest.fixture
def cell(tmp_path):
    """Yield a function that runs a cell, and returns what it has printed."""
    manager, kernel = start_new_kernel(startup_timeout=DEADLINE_S, cwd=tmp_path, env=Scripts(tmp_path).environment)

    def run(code):
        shown = []
        reply = kernel.execute_interactive(textwrap.dedent(code), output_hook=shown.append, timeout=DEADLINE_S)["content"]
        assert reply["status"] == "ok", "\n".join(reply["traceback"])
        return "".join(one["content"].get("text", "") for one in shown).strip()

    try:
        run(START)
        yield run
    finally:
        kernel.stop_channels()
        manager.shutdown_kernel()


def test_all_actors_run_the_old_code_until_the_app_is_started_again(cell):
    assert cell(program("old", "small") + "first = app.start()") == ""
    assert cell("answers(10)") == "old-small"
    assert "old definition of Chat: call app.start()" in cell(CLASS.format("new"))
    assert "old definition of Chat, model: call app.start()" in cell(RESOURCE.format("large"))
    assert cell("answers(20)") == "old-small"
    assert "old definition" not in cell("app.start(); first.wait()")
    assert cell("answers(30)") == "new-large"

    cell("SUFFIX = '!'")
    cell("app.start()")
    assert "old definition of Answer: define the classes that refer to it again" in cell(VALUE)
    assert cell("answers(30)") == "new-large!"
    assert "old definition" not in cell(program("newest", "tiny") + "app.start()")
    assert cell("answers(30)") == "newest-tiny"


@pytest.mark.parametrize("app", ["app", "chat.app"])
def test_a_start_after_an_autoreload_runs_the_new_code(cell, tmp_path, app):
    (module := tmp_path / "chat.py").write_text(program("old", "small"))
    cell("%load_ext autoreload\n%autoreload 2\nimport chat\nfrom chat import app, Chat\nfirst = app.start()")
    assert cell("answers(10)") == "old-small"
    module.write_text("\n\n" + program("new", "large").replace("new: int", "old: int"))
    os.utime(module, (0, module.stat().st_mtime + 5))
    assert "%autoreload replaces only the bodies of functions: call app.start()" in cell("pass")
    assert cell("answers(20)") == "new-small"
    module.write_text(program("new", "large"))
    os.utime(module, (0, module.stat().st_mtime + 10))
    cell("pass")
    assert "old definition" not in cell(f"{app}.start(); first.wait()")
    assert cell("answers(30)") == "new-large"
    assert cell("print(app.state(client, 'Chat/29'))") == "Chat(new=0)"


@pytest.mark.fixed
@pytest.mark.long
def test_ray_workers_and_a_thread_replace_each_other(cell):
    cell(program("first", "small") + "thread = app.start()")
    cell(CLASS.format("second") + "actors = app.start(workers=1); thread.wait()")
    assert "old definition of Chat" in cell(CLASS.format("third"))
    assert cell("answers(30)") == "second-small"
    cell("app.start(); actors.wait()")
    assert cell("answers(30)") == "third-small"
    cell("import ray; ray.shutdown()")
