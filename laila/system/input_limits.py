"""The refusal of a file that is past a stated limit."""

from laila.errors import BadConfig


class InputTooLarge(BadConfig):
    """A file is too long, or nested too deeply. `laila lab` gives that an exit code that no verdict has."""
