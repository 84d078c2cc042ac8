"""A file that an editor has saved reads like a clean one."""

import os
from pathlib import Path

import pytest

from laila.errors import BadConfig
from laila.macros import arguments
from laila.system.files.text_files import open_text, read_text
from laila.system.tables import MAX_KEY_PARTS, parse_toml
from laila.trust.keyring import keyring_of
from laila.trust.secret import new_secret, read_secrets

SAVED = pytest.mark.parametrize(
    ("encoding", "newline"), [("utf-8-sig", "\n"), ("utf-8", "\r\n"), ("utf-8-sig", "\r\n")]
)


@SAVED
def test_a_byte_order_mark_and_crlf_are_not_part_of_the_text(tmp_path, encoding, newline):
    file = tmp_path / "file"
    file.write_text("größe = 1\nname = 2\n", encoding, newline=newline)
    assert read_text(file, "", 100) == "größe = 1\nname = 2\n"


@SAVED
def test_a_secret_is_the_same_however_it_was_saved(tmp_path, encoding, newline):
    secrets = [new_secret(), new_secret()]
    file = tmp_path / "secret"
    file.write_text("\n".join(secrets) + "\n", encoding, newline=newline)
    assert read_secrets(file) == secrets


def test_another_encoding_is_refused_with_the_cause(tmp_path):
    file = tmp_path / "file"
    file.write_text("name = 1\n", "utf-16")
    with pytest.raises(BadConfig, match="not a UTF-8 text file; save it again"):
        read_text(file, "save it again", 100)


@SAVED
def test_a_large_file_is_read_like_a_small_one(tmp_path, encoding, newline):
    file = tmp_path / "file"
    file.write_text("größe\nname\n", encoding, newline=newline)
    with open_text(file, "", file.stat().st_size, "strict") as lines:
        assert list(lines) == ["größe\n", "name\n"]


def test_a_pipe_is_read_up_to_the_limit():
    reading, writing = os.pipe()
    with os.fdopen(reading), os.fdopen(writing, "wb") as sender:
        sender.write(b"\xef\xbb\xbfone\r\n")
        sender.close()
        with open_text(Path(f"/dev/fd/{reading}"), "", 8, "strict") as file:
            assert file.read() == "one\n"


def test_an_input_without_an_end_is_refused():
    with (
        pytest.raises(BadConfig, match="longer than 100 bytes; shorten it"),
        open_text(Path("/dev/zero"), "shorten it", 100, "strict"),
    ):
        pass


@SAVED
@pytest.mark.parametrize(
    ("name", "text"), [("a.toml", 'saved = """a\nb"""\n'), ("a.json", '{"saved":\n"a\\nb"}')]
)
def test_arguments_are_the_same_however_they_were_saved(tmp_path, monkeypatch, encoding, newline, name, text):
    monkeypatch.setattr(arguments, "args", arguments.Settings())
    (tmp_path / name).write_text(text, encoding, newline=newline)
    arguments.read_args(tmp_path / name)
    assert arguments.args == {"saved": "a\nb"}


@pytest.mark.parametrize("part", ["a", ' "a.\\"b" ', "\t'a'"])
@pytest.mark.parametrize("form", ["%s = 1", "  [%s]", "[[ %s ]]", "x = {%s = 1}", "x = [{y = 1, %s = 1}]"])
def test_a_key_of_toml_has_a_limited_number_of_parts(form, part):
    def document(parts):
        return "name = 1\n" + form % ".".join([part] * parts)

    assert parse_toml(document(MAX_KEY_PARTS), "file")["name"] == 1
    for parts in (MAX_KEY_PARTS + 1, 100_000):
        with pytest.raises(BadConfig, match="file:2: a key has more than 32 parts"):
            parse_toml(document(parts), "file")


def test_dots_in_a_value_of_toml_are_not_parts_of_a_key():
    value = "a." * 100
    assert parse_toml(f'name = "{value}"', "file") == {"name": value}


def test_an_endless_number_of_toml_is_refused():
    with pytest.raises(BadConfig, match="too many digits"):
        parse_toml("size = " + "1" * 5000, "file")


def test_a_program_that_reads_the_secret_itself_gets_the_same_one(tmp_path):
    secret = new_secret()
    file = tmp_path / "secret"
    file.write_text(f"{secret}\n", "utf-8-sig", newline="\r\n")
    assert keyring_of(file.read_text().strip()).own == secret
