"""How messages are printed on a terminal, and how commands report errors and exit."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

import msgpack
import pytest

from trilogue.actors.protocol.errors import UsageError
from trilogue.actors.protocol.messages import Message
from trilogue.cli import main as cli
from trilogue.cli.commands import sessions
from trilogue.cli.console import OutputConsole
from trilogue.cli.operations import messages
from trilogue.client.connection.queries import SEQ_MAX
from trilogue.cluster.health.kinds import ACTORS_MISSING
from trilogue.cluster.running.locate import LocatedSystem
from trilogue.cluster.terminal import shell_command_line


def message(body: bytes) -> Message:
    return Message("room", 3, "alice", "alice/" + "a" * 32, 1, body, 1_000_000, 2_000_000)


@pytest.mark.parametrize(
    ("body", "shown"),
    [
        (b"plain", "plain"),
        ("Grüße 👋".encode(), "Grüße 👋"),
        (b"two\nlines\ttab", r"two\nlines\ttab"),
        (b"\x1b[31mred\x07", r"\x1b[31mred\x07"),
        (b"\xff\x00", r"\xff\x00"),
        ("\u202eright to left".encode(), r"\u202eright to left"),
        ("line\u2028separator".encode(), r"line\u2028separator"),
    ],
)
def test_a_body_is_printed_on_one_line_with_control_characters_escaped(body: bytes, shown: str) -> None:
    assert sessions.printable(body) == shown


def test_a_printed_message_shows_its_seq_time_sender_and_text(capsys: pytest.CaptureFixture[str]) -> None:
    sessions.print_line(message(b"hello"))
    words = capsys.readouterr().out.split()
    assert words[0] == "3"
    assert words[-2:] == ["alice", "hello"]


KNOWN = LocatedSystem(["127.0.0.1:1"], "token", None)


@pytest.mark.parametrize("timeout_s", [0.0, -1.0, float("nan"), float("inf")])
def test_an_out_of_range_timeout_is_refused_with_the_options_name(timeout_s: float) -> None:
    with pytest.raises(UsageError, match=r"^--timeout .*: must be between 0.001 and 86,400 seconds$"):
        asyncio.run(messages.send(KNOWN, "room", "hello", "alice", None, timeout_s))


@pytest.mark.parametrize(
    ("after", "limit", "named"),
    [
        (None, 1_000_001, "--limit 1000001: must be at most 1,000,000"),
        (-1, None, "--after -1"),
        (SEQ_MAX + 1, 5, "--after 4611"),
    ],
)
def test_an_out_of_range_limit_or_after_option_is_named_in_the_error(after: int | None, limit: int | None, named: str) -> None:
    with pytest.raises(UsageError) as refused:
        asyncio.run(messages.tail(KNOWN, "room", after, limit, print, print, follow=False))
    assert named in str(refused.value)


@pytest.mark.parametrize(
    ("call", "shown"),
    [
        ([1, "deposit", {"amount": "10.50"}, True, None], "deposit(amount=10.50)"),
        ([2, "say", {"text": msgpack.packb("é"), "n": b"\x01"}, False, None], 'one-way say(text="é", n=1)'),
        ([1, "a\nb", {}, False, None], "a\\nb()"),
        ([1, "f", {"x": b""}, False, None], "\\xc2\\xc0"),
    ],
)
def test_a_call_to_an_actor_is_printed_with_its_arguments(call: list, shown: str, capsys: pytest.CaptureFixture[str]) -> None:
    sessions.print_line(message(msgpack.packb(call))._replace(session="Account/ann"))
    assert capsys.readouterr().out.endswith(f"{shown}\n")


def test_control_characters_in_a_senders_name_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    sessions.print_line(message(b"hello")._replace(sender="\u202ealice"))
    assert r"\u202ealice  hello" in capsys.readouterr().out


def test_json_keeps_every_field_and_encodes_binary_bodies_as_base64(capsys: pytest.CaptureFixture[str]) -> None:
    sessions.print_json(message("ü".encode()))
    sessions.print_json(message(b"\xff\xfe"))
    first, second = map(json.loads, capsys.readouterr().out.splitlines())
    assert (first["text"], first["seq"], first["stored_at_us"]) == ("ü", 3, 2_000_000)
    assert second["body_base64"] == "//4="
    assert "text" not in second


@pytest.mark.parametrize(
    ("first", "printed"),
    [
        (1, "room begins with message 1: nothing is gone"),
        (2, "room begins with message 2 now: message 1 is gone"),
        (17, "room begins with message 17 now: messages 1 to 16 are gone"),
    ],
)
def test_trimmed_messages_are_described_in_one_line(first: int, printed: str) -> None:
    assert sessions.describe_trim("room", first) == printed


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["send"], "SESSION"),
        (["sned"], "sned"),
        (["tail", "room", "--limit", "0"], "--limit"),
        (["tail", "room", "--after", "x"], "--after"),
        (["up", "--partitions", "0"], "--partitions 0"),
        (["up", "--partitions", "many"], "--partitions"),
        (["up", "--listen", "here:there"], "--listen"),
        (["up", "--keep-for", "0"], "or forever"),
        (["up", "--keep-bytes", "much"], "or all"),
        (["trim", "room"], "--before"),
        (["trim", "room", "--before", "x"], "--before"),
        (["up", "--data", ""], "--data"),
        (["up", "--data", "~nobody-of-that-name/data"], "use an absolute path"),
        (["status", "--data", "~nobody-of-that-name/data"], "use an absolute path"),
        (["send", "room", "text", "--outbox", ""], "--outbox"),
        (["status", "--address", "here:there"], "'here:there', which is not a valid address"),
        (["status", "--address", ""], "--address is empty"),
        (["up", "--nonsense"], "--nonsense"),
        (["status", "--nonsense"], "--nonsense"),
    ],
)
def test_a_usage_error_is_one_line_that_names_the_cause_and_exits_2(
    arguments: list[str], named: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(arguments) == 2
    printed = capsys.readouterr()
    assert named in printed.err
    assert printed.err.startswith("trilogue: ")
    assert len(printed.err.splitlines()) == 1


COMMANDS = {
    "down": [],
    "status": [],
    "nodes": [],
    "drain": ["10.0.0.1"],
    "send": ["room", "text"],
    "send-batch": ["room", "one", "two"],
    "delete": ["room"],
    "tail": ["room"],
    "trim": ["room", "--before", "1"],
    "export": ["--to", "out"],
    "backup": ["--to", "copy"],
    "verify": [],
    "rescue": [],
}
"""The commands that act on an existing system, with their required arguments."""


@pytest.mark.parametrize("command", COMMANDS)
def test_every_command_except_down_fails_in_one_line_without_a_running_system(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    code = cli.run([command, *COMMANDS[command], "--data", str(tmp_path / "data"), "--json"])
    printed = capsys.readouterr()
    if command == "down":
        assert (code, json.loads(printed.out), printed.err) == (0, {"ended": False, "data": None}, "")
        return
    assert (code, printed.out) == (1, "")
    [line] = printed.err.splitlines()
    assert f"start it with `trilogue up --data {tmp_path / 'data'}`" in line


@pytest.mark.parametrize("command", ["up", *COMMANDS])
def test_each_command_refuses_an_unknown_option_with_exit_code_2(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run([command, *COMMANDS.get(command, []), "--json", "--nonsense"]) == 2
    printed = capsys.readouterr()
    assert (printed.out, len(printed.err.splitlines())) == ("", 1)


def test_the_command_line_starts_without_importing_slow_libraries_such_as_ray() -> None:
    program = "import sys, trilogue.cli.main; print(*{name.partition('.')[0] for name in sys.modules})"
    loaded = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert {"ray", "pyarrow", "numpy", "rich", "cryptography", "prometheus_client"} & set(loaded) == set()


def test_the_version_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run(["--version"]) == 0
    assert capsys.readouterr().out.startswith("trilogue ")


def test_running_without_arguments_lists_all_commands_including_bench(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.run([]) == 2
    printed = capsys.readouterr().out
    for command in ("up", "down", "status", "send", "tail", "verify", "bench"):
        assert f"\n  {command} " in printed


def test_an_interrupted_command_reports_the_interruption_without_a_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("trilogue.cli.commands.monitoring.locate", interrupted)
    assert cli.run(["status"]) == 130
    assert capsys.readouterr().err.splitlines()[-1] == "trilogue: interrupted while querying the actors' status"


def test_traceback_of_a_bug_bypasses_the_ray_excepthook(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*_: object) -> None:
        raise ImportError("a package is missing")

    monkeypatch.setattr("trilogue.cli.commands.monitoring.locate", broken)
    monkeypatch.setattr(sys, "excepthook", lambda *_: None)  # as Ray does
    with pytest.raises(ImportError):
        cli.run(["status"])
    assert sys.excepthook is sys.__excepthook__


@pytest.mark.part("programs")
def test_a_port_that_speaks_another_protocol_gives_a_one_line_error(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret")
    with socket.create_server(("127.0.0.1", 0)) as other:
        threading.Thread(target=_greet_and_hang_up, args=(other,), daemon=True).start()
        address = f"127.0.0.1:{other.getsockname()[1]}"
        done = subprocess.run(
            [sys.executable, "-m", "trilogue.cluster", "status", "--address", address],
            env={**os.environ, "TRILOGUE_TOKEN_FILE": str(tmp_path / "token")},
            capture_output=True,
            text=True,
        )
    assert done.returncode == 1
    [line] = done.stderr.splitlines()
    assert f"no trilogue answers at {address}" in line
    assert "not the trilogue protocol" in line


def _greet_and_hang_up(server: socket.socket) -> None:
    connection, _ = server.accept()
    with connection:
        connection.sendall(b"220 mail.example.org ready\r\n")
        connection.recv(1024)


def test_output_to_a_closed_pipe_does_not_stop_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """As in `trilogue bench … | head -1`, where the exit code must still report lost messages."""
    read_end, write_end = os.pipe()
    os.close(read_end)
    with open(write_end, "w") as nobody:
        monkeypatch.setattr(sys, "stdout", nobody)
        console = OutputConsole()
        console.print("the first line")
        console.print("the second line")
        nobody.write("text that Python has buffered")
        nobody.flush()


def test_json_to_a_closed_pipe_still_exits_1_for_an_unhealthy_system(monkeypatch: pytest.MonkeyPatch) -> None:
    async def unwell(_: object) -> dict[str, object]:
        return {"missing": ["store-1"], "partitions": [], "stores": []}

    monkeypatch.setattr("trilogue.cli.commands.monitoring.locate", lambda *_: None)
    monkeypatch.setattr("trilogue.cli.commands.monitoring.gather", unwell)
    monkeypatch.setattr("trilogue.cli.commands.monitoring.all_problems", lambda *_: [ACTORS_MISSING.problem("store-1")])
    read_end, write_end = os.pipe()
    os.close(read_end)
    with open(write_end, "w") as nobody:
        monkeypatch.setattr(sys, "stdout", nobody)
        assert cli.run(["status", "--json"]) == 1


@pytest.mark.part("programs")
def test_characters_that_the_terminal_cannot_encode_are_escaped_and_json_stays_valid() -> None:
    program = (
        "from trilogue.actors.protocol.messages import Message; from trilogue.cluster import terminal\n"
        "from trilogue.cli.commands import sessions\n"
        "terminal.prepare_streams()\n"
        "said = Message('tea', 1, 'alice', 'alice/a', 1, '\\u2615 \\U0001f44b'.encode(), 1, 1)\n"
        "sessions.print_line(said); sessions.print_json(said)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], env={**os.environ, "PYTHONIOENCODING": "latin-1"}, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    line, text = done.stdout.splitlines()
    assert line.endswith(r"alice  \u2615 \U0001f44b")
    assert json.loads(text)["text"] == "\u2615 \U0001f44b"


@pytest.mark.part("programs")
def test_a_closed_standard_output_does_not_fail_the_command() -> None:
    command = f"exec {sys.executable} -m trilogue.cluster --version >&-"
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_a_user_without_a_home_is_advised_to_pass_the_data_option(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("XDG_STATE_HOME", "XDG_DATA_HOME", "TRILOGUE_ADDRESS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os.path, "expanduser", lambda path: path)
    assert cli.run(["status"]) == 2
    assert "name the data directory, with --data DIR" in capsys.readouterr().err


STOPPED = """
import asyncio, sys, time
from trilogue.cli.operations import messages, up_down
from trilogue.cli import main as cli
from trilogue.cli.commands import sessions
from trilogue.cluster.files import RayRun, RunFile
from trilogue.cluster.running.locate import LocatedSystem

def wait():
    print("waiting", flush=True)
    for _ in range(6000):  # Python handles a signal that arrives just before a sleep only after it.
        time.sleep(0.01)

def cleaning_up(*_):
    try:
        wait()
    finally:
        print("cleaning up", flush=True)
        sys.stdin.readline()
        print("cleaned up", flush=True)

async def conversation(*_, **__):
    try:
        print("waiting", flush=True)
        await asyncio.sleep(60)
    finally:
        print("cleaning up", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        print("cleaned up", flush=True)

sessions.locate = lambda *_: LocatedSystem(["127.0.0.1:1"], "", RunFile("c", "/my data", "", "up", RayRun("")))
up_down.up = cleaning_up
messages.send = messages.tail = conversation
cli.main()
"""


@pytest.mark.part("programs")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize(
    ("arguments", "printed"),
    [
        (("up", "--data", "/proc/1/my data"), "interrupted while starting the system; nothing is running"),
        (("tail", "-f", "room"), "interrupted while waiting for messages of room"),
        (("send", "my room", "hello"), "check with `trilogue tail --data '/my data' 'my room'` before you send it again"),
        (("send", "room", "hello", "--outbox", "it's"), "the next `trilogue send --data '/my data' --outbox 'it'\"'\"'s' …`"),
    ],
)
def test_an_interrupted_command_finishes_its_cleanup_and_reports_what_it_was_doing(
    arguments: tuple[str, ...], printed: str, number: signal.Signals
) -> None:
    """`timeout` sends its signal twice, and people press Ctrl-C twice."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", STOPPED, *arguments], text=True, **pipes) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "waiting\n"
        process.send_signal(number)
        assert process.stdout.readline() == "cleaning up\n"
        process.send_signal(number)
        output, errors = process.communicate("\n", timeout=60)
    assert (process.returncode, output) == (130, "cleaned up\n"), errors
    [line] = errors.splitlines()
    assert line.startswith("trilogue: interrupted while")
    assert printed in line


@pytest.mark.parametrize("path", ["plain", "with space", "two  spaces", "it's", '"$HOME"', "a\nb", "tab\there's", "tea\u2615"])
def test_a_shell_parses_a_suggested_command_into_the_original_arguments(path: str) -> None:
    line = shell_command_line("up", "--data", path)
    assert "\n" not in line
    pasted = subprocess.run(["bash", "-c", f"trilogue() {{ printf '%s|' \"$@\"; }}; {line}"], capture_output=True, text=True)
    assert pasted.stdout == f"up|--data|{path}|"
