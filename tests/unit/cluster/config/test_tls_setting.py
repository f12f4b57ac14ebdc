"""New data encrypts, and existing data keeps its setting until `--tls` changes it."""

import json

import pytest

from trilogue.client import InvalidSettings, SettingsDiffer
from trilogue.cluster.config.settings import check_running, open_data, settings_of
from trilogue.cluster.files import write_record


def start(data, **options):
    record, _ = open_data(settings_of(data=data, **options))
    write_record(data, record)
    return record


def test_new_data_encrypts_and_each_choice_lasts(tmp_path):
    assert start(tmp_path).encrypts
    for tls, stored in [("off", ("", False)), ("/certs", ("/certs", False)), ("on", ("", True))]:
        start(tmp_path, tls=tls, mutual=tls == "/certs" or None)
        record = start(tmp_path)
        assert (record.tls, record.encrypts) == stored


def test_data_of_an_earlier_release_does_not_begin_to_encrypt(tmp_path):
    start(tmp_path)
    fields = json.loads((tmp_path / "cluster.json").read_text())
    del fields["encrypts"]
    (tmp_path / "cluster.json").write_text(json.dumps(fields))
    assert not start(tmp_path).encrypts


@pytest.mark.parametrize(("runs", "asked"), [("on", "off"), ("off", "on"), ("on", "/certs"), ("/certs", "on")])
def test_a_running_system_refuses_another_setting(tmp_path, runs, asked):
    record = start(tmp_path, tls=runs)
    check_running(settings_of(data=tmp_path, tls=runs), record, "10.0.0.1:1")
    with pytest.raises(SettingsDiffer, match=f"runs with --tls {runs}:"):
        check_running(settings_of(data=tmp_path, tls=asked), record, "10.0.0.1:1")


@pytest.mark.parametrize("tls", ["", False, True])
def test_a_value_without_a_clear_meaning_is_refused(tmp_path, tls):
    with pytest.raises(InvalidSettings, match="on, off or a directory"):
        settings_of(data=tmp_path, tls=tls)
