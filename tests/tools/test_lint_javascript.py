"""The linter for the JavaScript in the package."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

LINTER = Path(__file__).parents[2] / "tools/lib/lint-javascript"


@pytest.mark.real
@pytest.mark.skipif(not shutil.which("npx"), reason="there is no npm")
def test_it_finds_undefined_and_unused_names_in_modules_and_across_the_scripts_of_a_page(tmp_path):
    (tmp_path / "hook.cjs").write_text("const unused = 1;\nexports.value = misspelled;\n")
    (tmp_path / "first.js").write_text("const shared = 1;\nfunction unused() {}\n")
    (tmp_path / "second.js").write_text("show(shared);\n")
    (tmp_path / "both.scripts").write_text(
        "<script><!-- first.js --></script><script><!-- second.js --></script>"
    )
    (tmp_path / "page.html").write_text("<!-- both.scripts -->")
    (tmp_path / "other.html").write_text("<script><!-- first.js --></script>")
    done = subprocess.run([sys.executable, LINTER, "."], cwd=tmp_path, capture_output=True, text=True)
    assert sorted(re.findall(r"(?m)^(\S+): .*/(\w+)]$", done.stdout)) == [
        ("first.js:2", "noUnusedVariables"),
        ("hook.cjs:1", "noUnusedVariables"),
        ("hook.cjs:2", "noUndeclaredVariables"),
        ("second.js:1", "noUndeclaredVariables"),
    ], done.stderr
    assert done.returncode == 1
