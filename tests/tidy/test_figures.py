"""`make figures` keeps only verified results, resumes from them, and fills the markers of the pages."""

import shlex

import pytest
import typer.main

from figures import __main__ as command
from figures import runs
from figures.pages import MARKED, PAGES, filled
from figures.runs import ROOT, RUNS, Run
from figures.tables import BLOCKS, number
from trilogue.bench.cli import app


def test_every_marker_has_a_block():
    markers = {found[2] for page in PAGES for found in MARKED.finditer((ROOT / page).read_text())}
    assert markers == BLOCKS.keys()


@pytest.mark.parametrize("name", RUNS)
def test_every_run_names_a_command_that_exists(name):
    run = RUNS[name]
    words = shlex.split(f"{run.command} {run.small}")
    if run.is_benchmark:
        parser = typer.main.get_command(app).commands[words[2]]
        assert parser.make_context(words[2], [*words[3:], "--json", "result.json"]).params["json"].name == "result.json"
    else:
        assert (ROOT / next(word for word in words if word.endswith(".py"))).is_file()


def test_only_the_text_between_markers_is_replaced():
    page = "before\n<!--figures:a-->\nold\n<!--/figures-->\nbetween\n<!--figures:b-->\n<!--/figures-->\nafter"
    new = filled(page, {"a": "1", "b": "2"})
    assert new == "before\n<!--figures:a-->\n\n1\n\n<!--/figures-->\nbetween\n<!--figures:b-->\n\n2\n\n<!--/figures-->\nafter"


def test_figures_have_three_significant_digits():
    assert [*map(number, (1_434_567.0, 16_540, 0.8249, 12.0, None))] == ["1,430,000", "16,500", "0.825", "12", "–"]


def test_a_failed_run_stops_the_pages_and_is_the_only_one_that_is_repeated(tmp_path, monkeypatch):
    planned = {name: Run(f"trilogue bench {name}") for name in ("idle", "sessions")}
    planned["script"] = Run("tests/support/script.py")
    started, written, failing = [], [], {"sessions", "tests/support/script.py"}

    def run_python(arguments, log):
        started.append(name := arguments[3] if arguments[1:] else arguments[0])
        log.with_suffix(".json").write_text("{}")  # A benchmark writes its result even if the verification fails.
        log.write_text('figures: {"ms": 3}\n' if name.endswith(".py") and name not in failing else "")
        return int(name in failing or name.endswith(".py"))

    def make_figures():
        started.clear()
        return command.main(["--folder", str(tmp_path)]), len(started), len(written)

    monkeypatch.setattr(runs, "run_python", run_python)
    monkeypatch.setattr(command, "planned", lambda *_, **__: planned)
    monkeypatch.setattr(command, "write_pages", lambda results, _: written.append(results["script"]))
    assert make_figures() == (1, 3, 0)
    failing.clear()
    assert make_figures() == (0, 2, 1)
    assert written == [{"ms": 3}]
    planned["idle"] = Run("trilogue bench idle --seconds 5")
    assert make_figures() == (0, 1, 2)
    monkeypatch.setattr(runs, "RELEASE", "next")
    assert make_figures() == (0, 3, 3)


def test_a_named_run_rewrites_only_the_blocks_that_need_no_other_run(tmp_path, monkeypatch):
    def run_python(arguments, log):
        log.write_text('figures: {"seconds": 1234.5, "mib": 6}')
        return 0

    def blocks(root):
        return {found[2]: found[0] for page in PAGES for found in MARKED.finditer((root / page).read_text())}

    monkeypatch.setattr(runs, "run_python", run_python)
    monkeypatch.setattr(runs, "find_server", lambda: None)
    assert command.main(["--small", "--folder", str(tmp_path), "starting"]) == 0
    before, after = blocks(ROOT), blocks(tmp_path)
    assert [name for name in before if before[name] != after[name]] == ["starting"]
    assert "1234.5 s" in after["starting"]


def test_the_readme_compares_with_the_fastest_peer_that_syncs_and_marks_slower_and_inconclusive_ratios():
    def system(name, configuration, **ranges):
        ratios = {key: {"median": (low + high) / 2, "min": low, "max": high} for key, (low, high) in ranges.items()}
        rates = [{"workload": key, "operations_per_s": 100, "latency_ms": {"p50": 2}} for key in ("lone", "callers")]
        return {
            "system": name,
            "configuration": configuration,
            "ack_means": name,
            "workloads": rates,
            "trilogue_ratios": ratios,
        }

    logs = [
        system("trilogue", "default"),
        system("nats", "syncing", lone=(0.7, 0.9), callers=(0.9, 1.5)),
        system("redis", "default", lone=(0.1, 0.2), callers=(0.1, 0.2)),
        system("redis", "syncing", lone=(0.4, 0.6), callers=(2, 3)),
    ]
    alone = {"systems": logs[:1], "unsteady": False}
    table, latency, *_ = BLOCKS["ratios"]({"peers": {"systems": logs, "unsteady": False}, "traffic": alone, "calls": alone})
    assert "2 ms for an ack" in latency
    assert table.splitlines()[2:] == [
        "| Sends, 1 caller that waits for each ack | 100 | Redis | **slower: 0.50 (0.40–0.60)** |",
        "| Sends, 64 such callers | 100 | NATS | inconclusive: 1.20 (0.90–1.50) |",
    ]


def test_a_peer_without_a_server_is_skipped_with_a_notice(monkeypatch, capsys):
    monkeypatch.setattr(runs, "find_server", lambda: None)
    planned = runs.planned(None, is_small=False)
    assert RUNS.keys() - planned.keys() == {"recipe"}
    assert planned["calls"].added == ()
    assert "Restate is skipped" in capsys.readouterr().out
