"""A headless Firefox from conda-forge, with the methods of `Browser` except for `dark` and `errors`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.browser import HEIGHT, WIDTH, Browser
from tests.support.conda_forge import conda_program
from tests.support.waiting import wait_until

_PREFERENCES = {
    "network.dns.disabled": True,  # tests need only loopback, and Firefox would ask its makers for updates
    "general.smoothScroll": False,
    "toolkit.legacyUserProfileCustomizations.stylesheets": True,
}
_NO_MINIMUM_WIDTH = ":root { min-width: 0 !important; } #navigator-toolbox { display: none !important; }"


def programs() -> tuple[str, str] | None:
    """The paths of Firefox and of its driver, or None if they cannot be installed."""
    firefox = conda_program("firefox", "firefox", "FirefoxApp/firefox")
    driver = conda_program("geckodriver", "geckodriver", "geckodriver")
    return (firefox, driver) if firefox and driver else None


class Firefox(Browser):
    def __init__(self, folder: Path, firefox: str, driver: str) -> None:
        self._firefox = firefox
        self._geckodriver = driver
        super().__init__(folder)
        self.resize()

    def _driver_command(self, folder: Path) -> list[str]:
        return [self._geckodriver, "--websocket-port=0"]

    def _capabilities(self, folder: Path) -> dict[str, Any]:
        styles = folder / "profile" / "chrome" / "userChrome.css"
        styles.parent.mkdir(parents=True)
        styles.write_text(_NO_MINIMUM_WIDTH)
        options = {
            "binary": self._firefox,
            "args": ["-headless", "-profile", str(folder / "profile")],
            "prefs": _PREFERENCES,
            "env": {"HOME": str(folder)},
        }
        return {"browserName": "firefox", "moz:firefoxOptions": options}

    def resize(self, width: int = WIDTH, height: int = HEIGHT) -> None:
        frame_width, frame_height = self.run("return [outerWidth - innerWidth, outerHeight - innerHeight]")
        size = {"width": width + frame_width, "height": height + frame_height}
        self._ask("POST", f"{self._session}/window/rect", size)
        wait_until(lambda: self.run("return [innerWidth, innerHeight]") == [width, height], "the new size")
        self.settle()
