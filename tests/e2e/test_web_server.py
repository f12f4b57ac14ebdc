"""The guide's recipe for web servers, run verbatim on real servers."""

import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import psutil
import pytest

from local_system.ports import unused_port
from local_system.scripts import DEADLINE_S, Scripts
from local_system.waiting import eventually

pytestmark = pytest.mark.part("web")

PAGE = "docs/guides/messages/launching.md"  # An error message cites this page and heading.
GUIDE = (Path(__file__).parents[2] / PAGE).read_text()
HEADING = "In a web server"
RECIPE = GUIDE.partition(f"## {HEADING}\n")[2].partition("\n## ")[0]
[PROGRAM] = re.findall(r'^```python title="web.py"\n(.*?)^```', RECIPE, re.MULTILINE | re.DOTALL)
GUNICORN, FLASK = re.findall(r"`python (web.py .*?)`", RECIPE)


@pytest.fixture
def scripts(tmp_path):
    (tmp_path / "web.py").write_text(PROGRAM)
    with closing(Scripts(tmp_path)) as scripts:
        scripts.environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        yield scripts


@contextmanager
def serving(scripts, command, port_option):
    """Run the guide's command, and yield a function that posts a visit. Then stop the command with SIGTERM."""
    port = unused_port()
    running = scripts.python(*command.split(), port_option.format(port))
    program = psutil.Process(running.process.pid)

    def visit():
        assert running.process.poll() is None, running.output
        with (
            suppress(ConnectionError, HTTPException),
            closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection,
        ):
            connection.request("POST", "/visits")
            response = connection.getresponse()
            assert response.status == 200, running.output
            return response.read().decode()

    try:
        yield lambda: eventually(visit, DEADLINE_S, lambda: running.output)
        running.process.terminate()
        assert "Traceback" not in running.finish()
    finally:
        with suppress(psutil.NoSuchProcess):
            for child in program.children(recursive=True):
                child.kill()


@pytest.mark.parametrize("options", [pytest.param("", marks=pytest.mark.long), "-k gevent --preload"])
def test_the_workers_of_gunicorn_share_one_system(scripts, options):
    command = f"{GUNICORN} {options} --graceful-timeout=3"  # A worker that is still starting misses the signal to stop.
    with serving(scripts, command, "--bind=127.0.0.1:{}") as visit, ThreadPoolExecutor(8) as browsers:
        assert sorted(browsers.map(lambda _: int(visit()), range(40))) == [*range(1, 41)]


@pytest.mark.long
def test_the_system_outlives_a_reload_of_flask(scripts):
    with serving(scripts, FLASK, "--port={}") as visit:
        assert visit() == "1"

        def answer_of_new_code():
            (scripts.folder / "new").write_text(PROGRAM.replace("return str(", 'return "new " + str('))
            (scripts.folder / "new").replace(scripts.folder / "web.py")  # The reloader may have missed the last change.
            return visit().partition("new ")[2]

        assert int(eventually(answer_of_new_code, DEADLINE_S, "the code is not reloaded")) > 1


def test_a_launch_in_each_process_is_pointed_to_the_recipe(scripts):
    program = """
        from flask import Flask
        from trilogue import launch

        launch(in_process=True, data="data")
        Flask("web").run("127.0.0.1", 0, debug=True)
    """
    error = scripts.start(program).finish(1).splitlines()[-1]
    assert re.search(rf'DirectoryInUse: .*several workers or a reloader.*"{HEADING}" in {PAGE}', error)
