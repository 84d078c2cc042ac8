"""Hooks into unittest, and so into Django's runner, which have no plugins. Python imports this as it starts."""

import importlib.machinery
import importlib.util
import os
import sys

if __name__ == "sitecustomize":
    import laila_lab_tests  # type: ignore[import-not-found]

    laila_lab_tests.hook_into_unittest()
    laila_lab_tests.hook_into_pytest()
    if os.environ.get("LAILA_LAB_RACES"):
        importlib.import_module("laila_lab_races").install()
    # This module hides the one that the system or the user may have.
    _others = [path for path in sys.path if path != os.path.dirname(__file__)]  # noqa: PTH120  a quick start
    if (_hidden := importlib.machinery.PathFinder.find_spec(__name__, _others)) and _hidden.loader:
        _hidden.loader.exec_module(importlib.util.module_from_spec(_hidden))
