"""Other durations than the replicated store's defaults."""

from __future__ import annotations

import pytest

from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS


def override_timeouts(monkeypatch: pytest.MonkeyPatch, **durations: float) -> None:
    """Change the default `Timeouts` in place until the test ends, even for objects that already exist."""
    for name, seconds in durations.items():
        assert hasattr(DEFAULT_TIMEOUTS, name), name
        monkeypatch.setitem(vars(DEFAULT_TIMEOUTS), name, seconds)
