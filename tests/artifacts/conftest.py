"""Signers that live as long as a test."""

from tests.support.signers import me, own_state, signer, stranger, trust  # noqa: F401  # fixtures
