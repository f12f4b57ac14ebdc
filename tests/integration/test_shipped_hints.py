"""The type hints of a main script work in a process that has only its shipped code."""

import subprocess
import sys

import pytest

from hinted_programs import PROGRAMS

PACK = """
import sys
from trilogue.cluster.on_ray.shipping import pack
sys.stdout.buffer.write(pack(app.group))
"""
USE = """
import pickle, sys
from trilogue.client.calls.interface import interface_of
from trilogue.client.values.codec import ValueCodec
[handler] = pickle.load(sys.stdin.buffer).handlers
book = interface_of(handler.state).method("put").decode({"book": '{"pages": 3}'}, True)["book"]
codec, shelf = ValueCodec(handler.state), handler.state(books=[book])
print(*codec.load(codec.dump(shelf)).books)
shelf.books.append("text")
codec.dump(shelf)
"""


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_shipped_class_converts_its_arguments_and_checks_its_fields(name, tmp_path):
    (script := tmp_path / "main.py").write_text(PROGRAMS[name] + PACK)
    packed = subprocess.check_output([sys.executable, script])
    used = subprocess.run([sys.executable, "-c", USE], input=packed, capture_output=True)
    assert used.stdout == b"Book(pages=3)\n", used.stderr.decode()
    assert b"but Book is declared" in used.stderr
