"""Each test has its own registry of runs, and its labs wait only briefly."""

from tests.support.lab_home import lab_home  # noqa: F401  an autouse fixture
from tests.support.tiny_labs import short_waits  # noqa: F401  an autouse fixture
