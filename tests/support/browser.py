"""A headless Chromium, driven over the WebDriver protocol by plain HTTP: nothing to install but chromedriver."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any

from tests.support.ports import free_port
from tests.support.running_nodes import environment
from tests.support.waiting import wait_until

WIDTH = 1180
HEIGHT = 860
_PROGRAM = "chromium-headless-shell"
_FLAGS = (
    "--no-sandbox", "--disable-gpu", "--disable-quic", "--disable-background-networking", "--window-size=1180,860",
    # These start renderers that the tests do not need.
    "--disable-features=SpareRendererForSitePerProcess,RenderDocument,BackForwardCache",
)  # fmt: skip


def missing() -> str | None:
    """Why there is no browser here, or None."""
    absent = [name for name in (_PROGRAM, "chromedriver") if shutil.which(name) is None]
    return (
        f"{' and '.join(absent)} not found; install Debian's chromium-driver and {_PROGRAM}"
        if absent
        else None
    )


class Browser:
    """One window. `close` ends browser and driver."""

    def __init__(self, folder: Path) -> None:
        self._root = f"http://127.0.0.1:{free_port()}"
        port = self._root.rpartition(":")[2]
        self._driver = subprocess.Popen(
            [*self._driver_command(folder), f"--port={port}"],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=environment(),
        )
        self._session = ""
        try:
            wait_until(self._is_up, "the browser's driver")
            wanted = {"capabilities": {"alwaysMatch": self._capabilities(folder)}}
            self._session = f"/session/{self._ask('POST', '/session', wanted)['sessionId']}"
        except BaseException:
            self.close()
            raise

    def _driver_command(self, folder: Path) -> list[str]:
        return ["chromedriver"]

    def _capabilities(self, folder: Path) -> dict[str, Any]:
        options = {
            "binary": shutil.which(_PROGRAM),
            "args": [*_FLAGS, f"--user-data-dir={folder / 'profile'}"],
        }
        return {"browserName": "chrome-headless-shell", "goog:chromeOptions": options}

    def _is_up(self) -> bool:
        try:
            return bool(self._ask("GET", "/status")["ready"])
        except OSError:
            return False

    def _ask(self, method: str, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(self._root + path, data, headers, method=method)  # noqa: S310  # our own driver
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:  # noqa: S310
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            with error:
                raise OSError(f"the browser's driver refused {path}: {error.read()[:500]!r}") from None

    def open(self, url: str) -> None:
        """Go to the page and wait until it is loaded.

        On a busy machine chromedriver 150 answered too early in 50 of 664 visits to the page that was open already.
        """
        self._ask("POST", f"{self._session}/url", {"url": url})
        wait_until(lambda: self.run("return document.readyState") == "complete", f"{url} to be loaded")

    def run(self, script: str) -> Any:
        """What a script returns."""
        return self._ask("POST", f"{self._session}/execute/sync", {"script": script, "args": []})

    def text(self, selector: str) -> str:
        """The visible text of the first element that matches."""
        found: str = self.run(f"return document.querySelector({json.dumps(selector)}).innerText")
        return found

    def back(self) -> None:
        """Press the browser's Back button, and wait until that page is loaded."""
        self._ask("POST", f"{self._session}/back", {})
        wait_until(lambda: self.run("return document.readyState") == "complete", "the page to be loaded")

    def resize(self, width: int = WIDTH, height: int = HEIGHT) -> None:
        """Give the page this size in CSS pixels, down to a phone's 320. The fixture `browser` undoes it."""
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        command = {"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics}
        self._ask("POST", f"{self._session}/goog/cdp/execute", command)
        self.settle()

    def click_on(self, selector: str) -> None:
        """Click the first element that matches as a user does, which moves the focus. An `option` is chosen."""
        self._ask("POST", f"{self._element(selector)}/click", {})

    def type_into(self, selector: str, text: str) -> None:
        """Focus the first element that matches, and type at the end of its text."""
        self._ask("POST", f"{self._element(selector)}/value", {"text": text})

    def _element(self, selector: str) -> str:
        found = self._ask("POST", f"{self._session}/element", {"using": "css selector", "value": selector})
        (reference,) = found.values()
        return f"{self._session}/element/{reference}"

    def dark(self, on: bool) -> None:
        """Make the page believe that its reader likes it dark, or light."""
        feature = {"name": "prefers-color-scheme", "value": "dark" if on else "light"}
        command = {"cmd": "Emulation.setEmulatedMedia", "params": {"features": [feature]}}
        self._ask("POST", f"{self._session}/goog/cdp/execute", command)

    def errors(self) -> list[str]:
        """What the page complained about in its console."""
        found = self._ask("POST", f"{self._session}/se/log", {"type": "browser"})
        return [entry["message"] for entry in found if entry["level"] == "SEVERE"]

    def screenshot(self, path: Path) -> Path:
        path.write_bytes(base64.b64decode(self._ask("GET", f"{self._session}/screenshot")))
        return path

    def act(self, *sources: dict[str, Any]) -> None:
        self._ask("POST", f"{self._session}/actions", {"actions": list(sources)})

    def drag(self, start: tuple[int, int], end: tuple[int, int]) -> None:
        """In pixels of the window."""
        steps = [{"type": "pointerMove", "x": start[0], "y": start[1]}, {"type": "pointerDown", "button": 0}]
        steps += [
            {"type": "pointerMove", "x": end[0], "y": end[1], "duration": 50},
            {"type": "pointerUp", "button": 0},
        ]
        self.act({"type": "pointer", "id": "mouse", "actions": steps})

    def point(self, x: int, y: int) -> None:
        self.act({"type": "pointer", "id": "mouse", "actions": [{"type": "pointerMove", "x": x, "y": y}]})

    def click(self, x: int, y: int) -> None:
        steps = [{"type": "pointerMove", "x": x, "y": y}, {"type": "pointerDown", "button": 0}]
        self.act({"type": "pointer", "id": "mouse", "actions": [*steps, {"type": "pointerUp", "button": 0}]})

    def wheel(self, x: int, y: int, by: int, *held: str) -> None:
        """Turn it there, with keys held."""
        turn = {"type": "scroll", "x": x, "y": y, "deltaX": 0, "deltaY": by}
        idle = {"type": "pause"}
        down = [{"type": "keyDown", "value": key} for key in held]
        up = [{"type": "keyUp", "value": key} for key in held]
        keys = {"type": "key", "id": "keys", "actions": [*down, idle, *up]}
        self.act(
            keys,
            {"type": "wheel", "id": "wheel", "actions": [*[idle] * len(held), turn, *[idle] * len(held)]},
        )

    def press(self, *keys: str) -> None:
        steps = [
            step
            for key in keys
            for step in ({"type": "keyDown", "value": key}, {"type": "keyUp", "value": key})
        ]
        self.act({"type": "key", "id": "keys", "actions": steps})

    def settle(self) -> None:
        """Wait until what was asked for is painted."""
        self._ask(
            "POST",
            f"{self._session}/execute/async",
            {"script": "requestAnimationFrame(() => requestAnimationFrame(arguments[0]))", "args": []},
        )

    def close(self) -> None:
        try:
            if self._session:
                self._ask("DELETE", self._session)
        finally:
            self._driver.terminate()
            self._driver.wait(60)
