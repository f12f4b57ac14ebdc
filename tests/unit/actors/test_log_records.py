"""Users' text in the records of trilogue's loggers."""

import json
import logging

import pytest

from trilogue.actors.runtime.event_log import EventLog, LogRepeats

TEXT = "a\x1b[2J\x85\r\u202e\nERROR forged"
SHOWN = "a\\x1b[2J\\x85\\r\\u202e\n  | ERROR forged"


def test_a_new_logger_escapes_its_message_its_arguments_and_its_traceback(caplog):
    logging.getLogger("trilogue.new.part").error(f"{TEXT} %s", TEXT, exc_info=ValueError(TEXT))
    assert logging.Formatter().format(*caplog.records) == f"{SHOWN} {SHOWN}\nValueError: {SHOWN}"


def test_a_record_without_such_text_keeps_its_template_and_arguments(caplog):
    logging.getLogger("trilogue.new.part").error("%s has %d", "Grüße 👋", 3)
    assert [(record.msg, record.args) for record in caplog.records] == [("%s has %d", ("Grüße 👋", 3))]


def test_the_records_of_a_programs_own_loggers_are_left_alone(caplog):
    logging.getLogger("trilogue_shop").error("%s", TEXT)
    assert caplog.messages == [TEXT]


def test_an_actors_event_has_the_original_text_in_its_json_and_is_one_line_on_stderr(tmp_path, capfd):
    log = EventLog(tmp_path, "store-1")
    log.emit(logging.getLogger("trilogue.new").makeRecord("trilogue.new", logging.ERROR, "", 1, "%s", (TEXT,), None))
    log.close()
    assert json.loads((tmp_path / "store-1.jsonl").read_text())["text"] == TEXT
    assert capfd.readouterr().err.endswith(r": a\x1b[2J\x85\r\u202e\nERROR forged" "\n")


def test_lines_of_ever_new_kinds_are_bounded_too():
    repeats = LogRepeats()
    assert sum(repeats.suffix_of(kind, 0) is not None for kind in range(10_000)) == 256 + 20
    assert repeats.suffix_of("another", 60) == " (9,724 similar events were suppressed)"


@pytest.mark.part("core")
def test_stderr_gets_a_bounded_part_of_the_events_and_says_where_the_others_are(tmp_path, capfd):
    log = EventLog(tmp_path, "store-1")
    for number in range(5000):
        log.emit(logging.makeLogRecord({"lineno": number % 250, "levelname": "INFO", "msg": f"{number} {'é' * 500}"}))
    log.close()
    written = capfd.readouterr().err
    assert 2**19 < len(written.encode()) < 2**20 + 1000
    assert written.splitlines()[-1].endswith(f"later events are only in {tmp_path / 'store-1.jsonl'}: run `trilogue logs`")
    assert written.count("later events") == 1
    assert json.loads((tmp_path / "store-1.jsonl").read_text().splitlines()[-1])["text"].startswith("4999 ")
