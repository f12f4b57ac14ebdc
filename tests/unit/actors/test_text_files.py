"""Text files are read the same however an editor saved them."""

import pytest

from trilogue.actors.text_files import TextFileError, read_text


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_byte_order_mark_and_line_endings_do_not_change_the_text(tmp_path, mark, newline):
    (tmp_path / "file").write_bytes(f"{mark}first{newline}{newline}zwölf 🙂{newline}".encode())
    assert read_text(tmp_path / "file") == "first\n\nzwölf 🙂\n"


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"ok\nsecret\xe9", r"not valid UTF-8 \(line 2\)"),
        (b"secret\0", "zero bytes"),
        ("secret".encode("utf-16"), "save it as UTF-8"),
        ("secret".encode("utf-16-le"), "UTF-16: save it as UTF-8"),
        (b"secret" * 20, "larger than 100 bytes"),
    ],
)
def test_error_for_an_invalid_text_file_has_its_path_but_not_its_contents(tmp_path, data, cause):
    (tmp_path / "token").write_bytes(data)
    with pytest.raises(TextFileError, match=cause) as caught:
        read_text(tmp_path / "token", max_bytes=100)
    assert str(caught.value).startswith(str(tmp_path / "token"))
    assert "secret" not in str(caught.value)
