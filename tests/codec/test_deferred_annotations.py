"""Classes whose annotations name what does not exist yet. This module must not import `annotations` from the future."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

import laila
from laila.codec import decode, encode

if TYPE_CHECKING:
    from decimal import Context


def test_a_dataclass_may_refer_to_itself_and_to_what_is_never_imported():
    @dataclass
    class Chain:
        following: Chain | None = None
        context: Context | None = None

    laila.register(Chain, name="tests.Chain")
    assert decode(encode(Chain(Chain()))) == Chain(Chain())
