"""Each test has its own registry of runs."""

from tests.support.lab_home import lab_home  # noqa: F401  an autouse fixture
