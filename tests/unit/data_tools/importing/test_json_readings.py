"""An import stores the messages that a JSON file has, or refuses the file and names the option that decides."""

import itertools
import json
import math
import random
import sys
from collections.abc import Iterator
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilogue.client import InvalidImport
from trilogue.cluster import import_messages
from trilogue.testing import TestSystem

pytestmark = pytest.mark.real_clock

MEMBERS = {"body.text": "text", "body.id": "id"}
PREVIEW = [{"text": "preview"}]
POSTS = [{"sender": "ann", "text": "a", "id": 1}, {"sender": "bob", "text": "b"}]
_numbers = itertools.count()


@pytest.fixture(scope="module")
def system() -> Iterator[TestSystem]:
    with TestSystem() as system:
        yield system


def imported(system: TestSystem, path, columns: dict[str, str], **defaults: str) -> list[Any]:
    session = f"room-{next(_numbers)}"
    import_messages(path, columns=columns, defaults={"session": session, "sender": "nobody", **defaults})
    return system.client.history(session)


def saved(directory, *objects: Any, name: str = "input.json"):
    (path := directory / name).write_text("".join(json.dumps(one) + "\n" for one in objects))
    return path


def texts(system: TestSystem, path, columns: dict[str, str]) -> list[str]:
    bodies = [one.body.decode() for one in imported(system, path, columns)]
    return [json.loads(one).get("text") for one in bodies] if "body.text" in columns else bodies


def strict(body: bytes) -> Any:
    return json.loads(body, parse_constant=pytest.fail)


@pytest.mark.parametrize(
    ("objects", "columns", "expected"),
    [
        ([{"text": "x", "attachments": PREVIEW}, {"text": "y", "id": 1}], MEMBERS, ["x", "y"]),
        ([{"text": "x", "messages": []}, {"text": "y", "id": 1}], MEMBERS, None),
        ([{"sender": "a", "text": "x", "messages": []}, {"text": "y", "id": 1}], MEMBERS, ["x", "y"]),
        ([[{"sender": "a", "text": "x", "messages": POSTS}, {"text": "y", "id": 1}]], MEMBERS, None),
        ([{"sender": "a", "text": "x", "replies": POSTS}], {}, ["x"]),
        ([{"id": 7, "messages": POSTS}, {"id": 8, "messages": []}], MEMBERS, ["a", "b"]),
        ([{"id": 7, "posts": POSTS}], MEMBERS, ["a", "b"]),
        ([{"pinned": PREVIEW, "messages": POSTS}], {}, ["a", "b"]),
        ([{"text": "x", "messages": POSTS}], {"body.text": "text", "body.all": "messages"}, ["x"]),
        ([{"text": "topic", "messages": POSTS}], {}, None),
        ([{"text": "topic", "messages": []}, {"text": "topic", "messages": POSTS}], {}, None),
        ([{"text": "topic", "posts": POSTS}], {}, None),
        ([{"pinned": PREVIEW, "posts": POSTS}], {}, None),
        ([{"messages": [], "posts": POSTS}], {}, None),
        ([{"sender": "a", "attachments": PREVIEW}, {"text": "y"}], {}, None),
        ([{"text": "y", "id": 1}, {"messages": POSTS}], MEMBERS, None),
        ([{"text": "y", "id": 1}, {"posts": PREVIEW}], MEMBERS, None),
        ([{"text": "topic", "messages": POSTS}], {"messages": ""}, ["topic"]),
        ([{"text": "topic", "messages": POSTS}], {"messages": "messages"}, ["a", "b"]),
        ([{"text": "y"}, {"pinned": PREVIEW, "Posts": POSTS}], {"messages": "posts"}, ["y", "a", "b"]),
    ],
    ids=itertools.count(),
)
def test_a_file_has_one_reading_or_is_refused(system, tmp_path, objects, columns, expected) -> None:
    path = saved(tmp_path, *objects)
    if expected is None:
        with pytest.raises(InvalidImport, match=r"add --column messages=\w+ .* or --column messages= "):
            texts(system, path, columns)
    else:
        assert texts(system, path, columns) == expected


def test_a_wrapper_may_name_the_sender_after_its_array(system, tmp_path) -> None:
    assert [one.sender for one in imported(system, saved(tmp_path, {"messages": PREVIEW, "sender": "ann"}), {})] == ["ann"]


@pytest.mark.parametrize("padding", [0, 5_000_000], ids=["small", "large"])
@pytest.mark.parametrize(("name", "senders"), [("../id", ["7", "7"]), ("./id", ["1", "2"])])
def test_a_name_that_a_wrapper_and_its_messages_both_have_must_be_chosen(system, tmp_path, padding, name, senders) -> None:
    messages = [{"id": k, "text": {"k": [k]}, "x": "." * padding} for k in (1, 2)]
    path = saved(tmp_path, {"members": ["a", 1], "messages": messages, "id": 7})
    with pytest.raises(InvalidImport, match=r"'id' is 7 in the outer object, but 1 .* sender=\.\./id .* sender=\./id"):
        imported(system, path, {"sender": "id"})
    found = imported(system, path, {"sender": name})
    assert [(one.sender, one.body) for one in found] == [*zip(senders, [b'{"k": [1]}', b'{"k": [2]}'], strict=True)]


def test_a_name_that_a_folder_and_its_rows_both_have_must_agree_or_be_chosen(system, tmp_path) -> None:
    (folder := tmp_path / "sender=7").mkdir()
    saved(folder, {"sender": 7, "text": "x"})
    assert [one.sender for one in imported(system, tmp_path, {})] == ["7"]
    saved(folder, {"sender": 8, "text": "x"})
    with pytest.raises(InvalidImport, match="'sender' is '7' in the folder's name, but 8"):
        imported(system, tmp_path, {})
    assert [imported(system, tmp_path, {"sender": name})[0].sender for name in ("../sender", "./sender")] == ["7", "8"]


def test_a_file_with_only_attachments_is_no_wrapper_beside_files_of_messages(system, tmp_path) -> None:
    saved(tmp_path, {"sender": "bot", "attachments": PREVIEW}, name="1.jsonl")
    saved(tmp_path, *POSTS, name="2.jsonl")
    with pytest.raises(InvalidImport, match="--column messages=attachments"):
        imported(system, tmp_path, {}, body="")


@pytest.mark.parametrize(
    ("text", "columns", "cause"),
    [
        ('{"text": "x"}', {"messages": "posts"}, "no JSON object has an array 'posts'"),
        ('{"messages": [{"text": "x"}],\n"messages": []}', {}, "occurs twice"),
        ('{"text": "x", "id": ' + "[" * 100_000 + "]" * 100_000 + "}", MEMBERS, "line 1: .* nested too deeply"),
        ('{"text": "x"}\n{"id": ' + "[" * 100_000 + "]" * 100_000 + "}", MEMBERS, "line 2: .* nested too deeply"),
        ('{"text": "\\ud83d", "id": 1}', MEMBERS, "lone surrogate"),
        ('{"text": NaN}', {}, "the body is null"),
    ],
    ids=itertools.count(),
)
def test_what_cannot_be_stored_is_refused_in_plain_words(system, tmp_path, text, columns, cause) -> None:
    (path := tmp_path / "input.json").write_text(text)
    with pytest.raises(InvalidImport, match=cause):
        imported(system, path, columns)


def test_a_member_with_several_types_gets_a_warning(system, tmp_path) -> None:
    (tmp_path / "a.csv").write_text("text,id\nx,1\n")
    saved(tmp_path, {"text": "y", "id": 2})
    report = import_messages(tmp_path, columns=MEMBERS, defaults={"session": "mixed", "sender": "ann"})
    assert [note.split(",")[0] for note in report.notes] == ["body.id is a string in some rows"]


def random_value(rng: random.Random, depth: int = 0) -> Any:
    if depth < 2 and rng.random() < 0.3:
        return {key: [random_value(rng, depth + 1)] for key in rng.sample(["a", "NaN", "]", 'q"'], rng.randrange(3))}
    return rng.choice([None, True, -7, 2**70, 0.1, math.nan, math.inf, -math.inf, "NaN", '\\" Infinity', "\0\n\u2028é😀", ""])


def finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: [*map(finite, one)] for key, one in value.items()}
    if isinstance(value, float) and not math.isfinite(value):
        return None if math.isnan(value) else "Infinity" if value > 0 else "-Infinity"
    return value


def random_message(rng: random.Random, number: int) -> dict[str, Any]:
    optional = {"id": random_value(rng), "text": f"text {number}"}
    optional |= {rng.choice(["attachments", "replies", "messages"]): rng.choice([[], PREVIEW, POSTS, [7]])}
    items = [("sender", f"user-{number}"), *(one for one in optional.items() if rng.random() < 0.75)]
    return dict(rng.sample(items, len(items)))


@pytest.mark.part("programs")
@pytest.mark.parametrize("seed", range(2))
def test_what_is_stored_equals_a_model_of_the_file(system, tmp_path, seed) -> None:
    rng = random.Random(seed)
    refused = 0
    for _ in range(30):
        rows = [random_message(rng, number) for number in range(rng.randrange(4))]
        rows.insert(rng.randrange(len(rows) + 1), {"sender": "eve", "text": "whole", "id": random_value(rng)})
        form = rng.choice(["lines", "array", "chat", "history"])
        key = {"chat": "messages", "history": "history"}.get(form, "")
        outer = [(key, rows), *rng.sample([("id", 7), ("text", "topic"), ("pinned", PREVIEW)], rng.randrange(3))]
        objects = rows if form == "lines" else [rows] if form == "array" else [dict(rng.sample(outer, len(outer)))]
        path = saved(tmp_path, *objects)
        try:
            found = imported(system, path, MEMBERS)
        except InvalidImport as error:
            assert f"--column messages={key}" in str(error) or "./sender" in str(error), objects  # noqa: PT017
            refused += 1
            found = imported(system, path, MEMBERS | {"messages": key})
        model = [(row["sender"], {name: finite(row[name]) for name in ("text", "id") if name in row}) for row in rows]
        assert [(one.sender, strict(one.body)) for one in found] == model, objects
    assert 0 < refused < 20


@pytest.mark.part("programs")
@pytest.mark.parametrize("form", ["lines", "nested", "sparse", "csv", "parquet"])
def test_the_work_for_a_value_does_not_grow_with_the_number_of_columns(system, tmp_path, form) -> None:
    def calls_with(width: int) -> int:
        names = [f"c{at}" for at in range(width)]
        rows = [dict.fromkeys(names, 1)] * (2000 // width)
        path = tmp_path / "input"
        if form == "parquet":
            pq.write_table(pa.Table.from_pylist(rows), path)
        elif form == "csv":
            path.write_text("\n".join([",".join(names), *[",".join("1" * width)] * len(rows)]))
        elif form == "sparse":
            saved(tmp_path, *({names[at % width]: 1, f"own{at}": 1} for at in range(400)), name="input")
        else:
            saved(tmp_path, *({"m": row} if form == "nested" else row for row in rows), name="input")
        columns = {f"body.{name}": f"M.{name.upper()}" if form == "nested" else name for name in names}
        calls = itertools.count()
        sys.setprofile(lambda *_: next(calls))
        try:
            import_messages(path, columns=columns, defaults={"session": "wide", "sender": "ann"}, dry_run=True)
        finally:
            sys.setprofile(None)
        return next(calls)

    calls_with(10)  # This loads the modules.
    assert calls_with(200) < 1.5 * calls_with(10)
