"""Run each program of examples/ by its documented command, with only its ports changed, and try what the manual suggests.

`test_messenger_example.py`, `test_manual_job.py`, `test_batch_job.py`, `test_durable_agents.py` and
`test_large_values_on_ray.py` test the same programs in depth.
"""

import os
import re
import shutil
import signal
import socket
from collections.abc import Iterator
from contextlib import closing

import httpx
import pytest
from playwright.sync_api import Page, expect, sync_playwright

from example_programs import EXAMPLES, copy_with_ports, source_with
from local_system.browser import chromium
from local_system.ports import unused_port
from local_system.scripts import DEADLINE_S, Running, Scripts
from local_system.system import directory_on_disk
from local_system.waiting import eventually

pytestmark = pytest.mark.part("gate")

DOCS = EXAMPLES.parent / "docs"
COMMANDS = re.findall(r"`python (examples/\S+)`", (EXAMPLES / "README.md").read_text())
GATED_WORDS = """
import os

async def words(text):
    for word in text.split():
        while os.path.exists(os.path.join(GATES, word)):
            await asyncio.sleep(0.01)
        yield f"{word}~{os.getpid()} "

"""
"""Replaces the pace of the agent example's model. A word waits while it has a file, and includes the worker's pid."""


class Checkout(Scripts):
    """A folder with a copy of the examples, and without a system."""

    def __init__(self, folder):
        super().__init__(folder)
        self.environment = {name: value for name, value in self.environment.items() if name != "RAY_ADDRESS"}
        self.environment["no_proxy"] = "127.0.0.1"
        self.ports = {port: unused_port() for port in (4437, 8000, 8001)}
        for path in (".", "messenger"):
            copy_with_ports(EXAMPLES / path, folder / "examples" / path, self.ports)

    def example(self, name: str) -> Running:
        assert f"examples/{name}" in COMMANDS
        return self.python(f"examples/{name}")

    def serving(self, name: str, port: int) -> Running:
        program = self.example(name).until(f"Open {self.url(8000)}")
        eventually(lambda: program.process.poll() is not None or self._is_listening(port), DEADLINE_S, lambda: program.output)
        return program

    def url(self, port: int) -> str:
        return f"http://127.0.0.1:{self.ports[port]}"

    def _is_listening(self, port: int) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.ports[port])) == 0


@pytest.fixture
def checkout() -> Iterator[Checkout]:
    folder = directory_on_disk("examples-")
    with closing(Checkout(folder)) as made:
        yield made
    shutil.rmtree(folder)


@pytest.fixture
def http() -> Iterator[httpx.Client]:
    with httpx.Client(trust_env=False, timeout=DEADLINE_S) as client:
        yield client


def token_from(program: Running) -> str:
    return re.search(r"#token=(ey\S+)", program.until("and write:").output)[1]


def press_ctrl_c(program: Running, code: int = 0) -> str:
    program.process.send_signal(signal.SIGINT)
    program.process.wait(DEADLINE_S)
    output = program.finish(code)
    assert "Traceback" not in output
    return output


def test_the_readme_and_the_manual_give_the_command_of_each_program():
    programs = [*EXAMPLES.glob("*.py"), *(path.parent for path in EXAMPLES.glob("*/__main__.py"))]
    assert sorted(COMMANDS) == sorted(f"examples/{path.name}" for path in programs)
    assert re.findall(r"^python (\S+)", (DOCS / "learn/examples.md").read_text(), re.MULTILINE) == COMMANDS


@pytest.mark.parametrize(("page", "files"), [("actors/jobs.md", "batch_job.py"), ("web/messenger.md", "messenger/*.py")])
def test_the_excerpts_in_a_guide_stand_in_its_program(page, files):
    source = "".join(path.read_text() for path in EXAMPLES.glob(files))
    excerpts = re.findall(r"^```python\n(.*?)^```", (DOCS / "guides" / page).read_text(), re.MULTILINE | re.DOTALL)
    assert excerpts
    assert [one for one in excerpts if one not in source] == []


def test_the_chat_continues_in_a_second_run(checkout):
    lines = ["1. alice: who wants tea?", "2. bob: me, please", "3. alice: who wants tea?", "4. bob: me, please"]
    for earlier, new in ([], lines[:2]), (lines[:2], lines[2:]):
        expected = [
            *(f"earlier: {one}" for one in earlier),
            f"bob sees: {new[0]}",
            *(f"carol catches up: {one}" for one in new),
        ]
        assert checkout.example("chat.py").finish().splitlines() == expected


def test_an_order_outlasts_a_kill_and_ctrl_c_and_reserves_once(checkout):
    question = "Approve 30 EUR for the kettle? [y/n] "

    def asking() -> Running:
        return checkout.example("order.py").until(question)

    def answered(answer: bytes) -> str:
        (program := asking()).process.stdin.write(answer)
        return program.finish()

    (killed := asking()).kill()
    assert killed.output == f"order 1 is new\nwarehouse: reserved a kettle\n{question}"
    assert press_ctrl_c(asking(), 1) == f"order 1 is still open\n{question}\norder 1 keeps waiting: run this program again\n"
    assert answered(b"y\n") == f"order 1 is still open\n{question}bank: charged 30 EUR\norder 1 is paid\n"
    assert answered(b"n\n").endswith(f"reserved a kettle\n{question}warehouse: released the kettle\norder 2 is refused\n")


@pytest.mark.part("programs")
def test_the_batch_job_sends_each_sample_once(checkout):
    topics = str([(topic, 500) for topic in ("cats", "rain", "tea", "trains")])
    for requests in (2_000, 0):
        lines = checkout.example("batch_job.py").finish().splitlines()
        assert lines[-3:] == ["0 failed", topics, f"The service got {requests} requests in this run."]
    assert {path.name for path in checkout.folder.iterdir() if path.name.startswith("texts-")} == set()


@pytest.mark.part("programs")
def test_the_agent_streams_and_keeps_its_question_through_a_kill(checkout, http):
    def events_until(text: str) -> str:
        seen = ""
        with http.stream("GET", f"{call}/events") as response:
            for line in response.raise_for_status().iter_lines():
                if text in (seen := seen + line):
                    return seen
        raise AssertionError(seen)

    program, url = checkout.serving("agent.py", 8000), checkout.url(8000)
    assert "Ask something" in http.get(url).text
    http.headers["authorization"] = f"Bearer {token_from(program)}"
    started = http.post(f"{url}/v1/actor/Chat/ann/ask", json={"question": "Where?"}, headers={"prefer": "respond-async"})
    call = httpx.URL(url).join(started.raise_for_status().headers["location"])
    assert "lost." in events_until("Refund 30 EUR?")
    program.kill()

    program = checkout.serving("agent.py", 8000)
    name = re.search(r"approve:[\w-]+", events_until("Refund 30 EUR?"))[0]
    http.post(f"{call}/signals/{name}", json=True).raise_for_status()
    eventually(lambda: "Your wallet now has 30 EUR." in http.get(call).text, DEADLINE_S, "the agent answers")
    press_ctrl_c(program)


def test_the_messenger_keeps_its_accounts_and_rooms_between_runs(checkout, http):
    web, room = checkout.url(8000), f"{checkout.url(4437)}/v1/stream/chat/tea"
    program = checkout.serving("messenger", 4437)
    assert "<title>Messenger</title>" in http.get(web).text
    *_, token, _ = (http.post(f"{web}/{path}?name=ann&id=tea").raise_for_status() for path in ("account", "token", "rooms"))
    assert http.get(room).status_code == 401
    http.headers["authorization"] = f"Bearer {token.text}"
    eventually(lambda: http.get(room).is_success, DEADLINE_S, "the room is granted")
    sent = http.post(room, json={"text": "tea?"}, headers={"origin": web})
    assert "access-control-allow-origin" in sent.raise_for_status().headers
    assert http.post(room, json={"text": "https://tea.example"}).json()["detail"] == "links are not allowed"
    press_ctrl_c(program)

    program = checkout.serving("messenger", 4437)
    assert http.get(room).json() == [{"text": "tea?"}]
    http.post(f"{web}/token?name=ann").raise_for_status()
    press_ctrl_c(program)


@pytest.mark.part("programs")
def test_on_ray_the_parameter_server_counts_each_batch_once_despite_a_kill(checkout):
    def losses_in(output: str) -> dict[int, float]:
        return {int(number): float(loss) for number, loss in re.findall(r"^round (\d+): loss (\S+)", output, re.MULTILINE)}

    before = losses_in(output := checkout.example("parameter_server.py").finish())
    assert [*before] == [1, 2, 3, 4, 5]
    assert "the model has 20 updates\n" in output

    # This run dies after half of round 6, which a kill from outside would hit only by chance.
    dying = {"range(TASKS)])\n": "range(2)])\n        __import__('os').kill(__import__('os').getpid(), 9)\n"}
    checkout.start(source_with("parameter_server.py", dying)).finish(-signal.SIGKILL)

    after = losses_in(output := checkout.example("parameter_server.py").finish())
    assert [*after] == [6, 7, 8, 9, 10]
    assert "the model has 40 updates\n" in output
    assert after[10] < after[6] < before[5] < before[1]


@pytest.fixture
def agent_page(checkout, tmp_path) -> Iterator[Page]:
    """Run the agent on two Ray workers, with `GATED_WORDS`, which looks for files in `tmp_path`."""
    changes = {
        "in_process=True": "partitions=1",
        "app.start()": "app.start(workers=2)",
        "if __name__ ==": GATED_WORDS.replace("GATES", repr(str(tmp_path))) + "if __name__ ==",
    }
    (checkout.folder / "examples/agent.py").write_text(
        source_with("agent.py", changes).replace("8000", str(checkout.ports[8000]))
    )
    with sync_playwright() as playwright, playwright.chromium.launch(**chromium()) as browser:
        program = checkout.serving("agent.py", 8000)
        expect.set_options(timeout=180_000)
        page = browser.new_page()
        page.set_default_timeout(180_000)
        page.goto(f"{checkout.url(8000)}/#token={token_from(program)}")
        yield page
    program.process.send_signal(signal.SIGINT)
    program.finish()


@pytest.mark.part("programs")
@pytest.mark.long
def test_on_ray_the_agent_streams_asks_for_approval_and_stops_in_a_browser(agent_page, tmp_path):
    page = agent_page
    answer, outcome, approval = map(page.locator, ("#answer", "#outcome", "#approval"))
    found = "Let me look that up. The kettle cost 30 EUR. The kettle was lost."

    def ask() -> None:
        page.fill("#say", "Where is my kettle?")
        page.press("#say", "Enter")

    def shows(text: str, worker: str = r"\d+") -> None:
        expect(answer).to_have_text(re.compile("^" + " ".join(f"{re.escape(one)}~{worker}" for one in text.split()) + " ?$"))

    (first_gate := tmp_path / "me").touch()
    (second_gate := tmp_path / "that").touch()
    ask()
    shows("Let")
    worker = answer.inner_text().partition("~")[2].strip()
    page.reload()
    first_gate.unlink()
    shows("Let me look", worker)
    os.kill(int(worker), signal.SIGKILL)
    shows("Let me look", rf"(?!{worker}\b)\d+")
    second_gate.unlink()
    expect(approval).to_contain_text("Refund 30 EUR?")
    shows(found)
    before = answer.inner_text()
    page.reload()
    page.click("#yes")
    expect(outcome).to_have_text("Done.")
    shows(f"{found} Your wallet now has 30 EUR.")
    assert answer.inner_text().startswith(before)

    ask()
    page.click("#no")
    shows(f"{found} The refund was refused.")
    expect(outcome).to_have_text("Done.")

    ask()  # This turn is stopped while it waits, and the next one in mid-answer.
    expect(approval).to_be_visible()
    page.click("#halt")
    expect(outcome).to_have_text("Stopped.")
    expect(approval).to_be_hidden()
    first_gate.touch()
    ask()
    shows("Let")
    page.click("#halt")
    expect(outcome).to_have_text("Stopped.")
    page.reload()
    expect(outcome).to_have_text("Stopped.")

    first_gate.unlink()
    ask()
    page.click("#yes")
    shows(f"{found} Your wallet now has 60 EUR.")
