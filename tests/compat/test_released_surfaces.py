"""What the user docs of the latest release show keeps working, unless the changelog's newest section names the break."""

import re

import pytest

import releases
from public_surface import ROOT, breaks, snapshot

pytestmark = pytest.mark.part("gate")

RELEASE = releases.LATEST


def name_in(promise):
    """Return the word by which a manual or a changelog would name the subject of a line of the snapshot."""
    if promise.startswith("logger "):
        return promise.removeprefix("logger ")
    promise = re.sub(r" takes \w+ at position .*", "", promise)  # Another order is a break of the whole function.
    subject = re.search(r" (?:takes|requires|has label|has|prints JSON key) ([-\w]+)", promise)
    return subject[1] if subject else re.split(r"[ .]", re.split(r" is a | = | extends | unpacks as |\(|\[\]$", promise)[0])[-1]


def has_word(text, word):
    return re.search(rf"(?<![-\w]){re.escape(word)}(?![-\w])", text) is not None


def unexplained(released, present, manual, changelog):
    """Return the breaks of what the manual shows that the changelog does not name. Docstrings are a part of the manual."""
    lost_keys = [line for line in released - present if line.startswith("json ")]
    broken = [*(line.partition(": ")[2] for line in breaks(released, present)), *lost_keys]
    # A removed command takes its options and JSON keys along, so the changelog need not list those.
    commands = {one for one in broken if one.startswith("command ") and not re.search(" (takes|requires|prints) ", one)}
    benchmarks = {one.replace("command trilogue bench ", "benchmark ") for one in commands}
    broken = [one for one in broken if not one.startswith(tuple(f"{owner} " for owner in commands | benchmarks))]
    shown = (one for one in broken if re.match(r"python (?!.*\.Limits\b)", one) or has_word(manual, name_in(one)))
    return sorted(one for one in shown if not has_word(changelog, name_in(one)))


def test_the_changelog_names_each_break_of_what_the_latest_release_has_documented():
    released = {*releases.git("show", f"{RELEASE}:tests/compat/surface.txt").decode().splitlines()}
    manual = releases.git("grep", "-h", "", RELEASE, "--", "README.md", "docs/*.md", ":!docs/internals").decode()
    newest = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1]
    assert unexplained(released, snapshot(), manual, newest) == []


@pytest.mark.parametrize(
    ("promise", "word"),
    [
        ("command trilogue export takes --after VALUE", "--after"),
        ("json status: .problems[].remedy", "remedy"),
        ("environment TRILOGUE_NAME", "TRILOGUE_NAME"),
        ("metric trilogue_up is a gauge", "trilogue_up"),
        ("route GET /v1/stream", "/v1/stream"),
        ("python trilogue.client.Limits.look_ms", "look_ms"),
    ],
)
def test_a_break_counts_if_the_manual_shows_its_name_and_the_changelog_does_not(promise, word):
    assert unexplained({promise}, set(), f"Use `{word}`.", f"`{word}_s` is new.") == [promise]
    assert unexplained({promise}, set(), f"Use `{word}`.", f"`{word}` is gone.") == []
    assert unexplained({promise}, set(), "", "") == []


def test_naming_a_removed_command_explains_its_options_but_not_those_of_another():
    released = {"command trilogue a", "command trilogue a takes --to VALUE", "command trilogue b takes --to VALUE"}
    assert unexplained(released, set(), "a --to", "`a` is gone.") == ["command trilogue b takes --to VALUE"]
    assert "command trilogue a" in unexplained(released, set(), "a --to", "")
