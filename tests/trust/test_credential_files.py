"""A file with a credential reads like a clean one, or gets an error that names the credential as the cause."""

import json

import pytest

from laila.errors import BadConfig
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role
from laila.trust.secret import new_secret, read_secret

SECRET = new_secret()
NAMED = credential(SECRET, NamedCredential.new("reporting", "cluster", ["shop"], ["reports"]))
either = pytest.mark.parametrize("line", [NAMED, credential(SECRET, Role.WRITE)], ids=["named", "general"])


@either
@pytest.mark.parametrize("form", ["{}", "\ufeff{}\r\n", "\n  {} \n\n"])
def test_white_space_and_a_byte_order_mark_do_not_count(line, form, tmp_path):
    (tmp_path / "file").write_text(form.format(line))
    assert read_secret(tmp_path / "file") == line


@either
@pytest.mark.parametrize(
    "form", ["# production\n{}", '"{}"', "LAILA_SECRET={}", json.dumps(["{}"], indent=1)]
)
def test_anything_else_around_it_is_named(line, form, tmp_path):
    (tmp_path / "file").write_text(form.format(line))
    with pytest.raises(BadConfig, match="give one line as laila has printed it") as raised:
        read_secret(tmp_path / "file")
    assert line[-20:] not in str(raised.value)


def test_each_mistyped_character_of_a_named_one_is_noticed(tmp_path):
    for at in range(len("laila-named."), len(NAMED), 7):
        (tmp_path / "file").write_text(NAMED[:at] + ("1" if NAMED[at] == "0" else "0") + NAMED[at + 1 :])
        with pytest.raises(BadConfig, match="altered"):
            read_secret(tmp_path / "file")
