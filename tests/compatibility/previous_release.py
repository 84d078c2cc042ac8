"""The last real release, from which upgrades are tested."""

import subprocess

from laila.version import VERSION
from tests.support.pages import ROOT


def extract(directory, *paths):
    """Write these paths of the release into a directory, and return it."""
    directory.mkdir(exist_ok=True)
    script = f'source tools/lib/releases.sh; git archive "$(previous_commit {VERSION})" "$@" | tar -x -C "$0"'
    subprocess.run(["bash", "-eo", "pipefail", "-c", script, directory, *paths], cwd=ROOT, check=True)
    return directory


def build_image():
    """Build the release's node image, and return its name."""
    command = [ROOT / "tools/image", "previous"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=900, check=True).stdout.strip()
