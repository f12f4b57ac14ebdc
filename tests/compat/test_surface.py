"""The snapshot of the public surface is up to date. The end-to-end tests check the JSON keys of commands against it."""

import pytest

import public_surface
from public_surface import UPDATE, breaks, check_json, current, snapshot

pytestmark = [pytest.mark.part("gate"), pytest.mark.quick]


@pytest.fixture(scope="module")
def found():
    return current()


def test_nothing_public_was_removed_or_reordered(found):
    if broken := breaks(snapshot(), found):
        pytest.fail("\n  ".join(["These changes can break programs. Undo them, or update the snapshot:", *broken]), False)


def test_the_snapshot_is_up_to_date(found):
    promised = snapshot()
    changed = sorted(found - promised) + [f"no longer: {line}" for line in promised - found if " requires " in line]
    if changed:
        pytest.fail("\n  ".join([f"The public surface has grown. Run `{UPDATE}` to promise:", *changed]), False)


@pytest.mark.parametrize(
    ("changed", "is_compatible"),
    [
        (lambda a, b=1, c=2, *, d=3: None, True),
        (lambda a=0, b=1: None, True),
        (lambda a: None, False),
        (lambda a, c=2, b=1: None, False),
        (lambda a, *, b=1: None, False),
        (lambda a, b: None, False),
        (lambda a, b=1, *, c: None, False),
        (lambda a, /, b=1: None, False),
    ],
)
def test_only_compatible_changes_of_a_signature_pass(changed, is_compatible):
    before, after = (set(public_surface._function("python f", function)) for function in (lambda a, b=1: None, changed))
    assert (not breaks(before, after)) == is_compatible


def test_updating_the_snapshot_reports_each_removal_and_keeps_the_json_keys(tmp_path, monkeypatch, capsys):
    path = tmp_path / "surface.txt"
    path.write_text("json status: .rows\npython a\n")
    monkeypatch.setattr(public_surface, "SNAPSHOT", path)
    monkeypatch.setattr(public_surface, "current", lambda: {"python b"})
    assert public_surface.update([]) == 0
    assert "removed: python a" in capsys.readouterr().out
    assert path.read_text() == "json status: .rows\npython b\n"
    monkeypatch.setattr(public_surface, "current", lambda: {"python a", "python b"})
    assert public_surface.update(["json status: .rows[].seq"]) == 0
    assert path.read_text() == "json status: .rows\njson status: .rows[].seq\npython a\npython b\n"
    check_json("status", {"rows": [{"seq": 1}]})
    with pytest.raises(AssertionError, match=r"removed.*\.seq"):
        check_json("status", {"rows": [{}]})
    with pytest.raises(AssertionError, match=r"public_surface\.py 'json status: \.more'"):
        check_json("status", {"rows": [{"seq": 1}], "more": 1})
