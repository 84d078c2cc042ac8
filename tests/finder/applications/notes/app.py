"""Notes in an append-only file. The bug: it acknowledges a note without an fsync."""

import os
from pathlib import Path

from service import BUG, serve

PATH = Path("/data/notes")
FILE = os.open(PATH, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
os.fsync(os.open(PATH.parent, os.O_RDONLY))


def add(note):
    os.write(FILE, f"\n{note}\n".encode())
    if not BUG:
        os.fsync(FILE)


def notes(prefix):
    return [note for note in PATH.read_text().split() if note.startswith(prefix)]


serve(add, notes)
