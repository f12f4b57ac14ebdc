"""Evaluates expressions in a program that runs this code, or that of a release."""

import contextlib
import json
import subprocess
import sys
import time

import next_version
from local_system.bare import PATIENCE_S

EVALUATE_LINES = """\
    for line in sys.stdin:
        try:
            result = eval(line)
        except Exception as error:
            result = type(error).__name__
        print(json.dumps(result, default=repr), flush=True)
"""
"""The end of such a program, inside one block."""
IMPORT_INTERNALS = """\
from trilogue.client.client import parts_of
from trilogue.durable.management import operator_commands
try:  # The release's path comes first, because an editable install would add the current module to a release.
    from trilogue.client.commit_io.partition_io import partition_for
except ImportError:
    try:
        from trilogue.client.commit_io.partition_io import partition_for
    except ImportError:
        from trilogue.client.commit_io.partition_io import partition_for
"""
"""Imports what such a program needs to read commits and to give an operator's orders, from release 0.3.0 on."""


@contextlib.contextmanager
def program(text, code, *arguments):
    """Yield a function that evaluates an expression in the program `text`, which is killed at the end."""
    command, environment = [sys.executable, "-c", text, *arguments], next_version.environment(code)
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def evaluate(expression):
            print(expression, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        try:
            yield evaluate
        finally:
            process.kill()


def until(evaluate, condition):
    deadline = time.monotonic() + PATIENCE_S
    while (result := evaluate(condition)) is not True:
        assert time.monotonic() < deadline, (condition, result)
        time.sleep(0.05)
