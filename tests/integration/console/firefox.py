"""A visitor in an ordinary Firefox, which Playwright cannot drive. It speaks Firefox's own protocol, Marionette."""

import json
import socket
import subprocess
from base64 import b64decode
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

from tests.integration.console.visitor import CUT_OFF, WAIT_MS, WIDTHS, token
from tests.waiting import wait_for

START_S = 300
PREFERENCES = {
    "marionette.port": 0,
    "app.update.disabledForTesting": True,
    "app.normandy.enabled": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "messaging-system.rsexperimentloader.enabled": False,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "network.dns.disabled": True,
    "toolkit.telemetry.enabled": False,
}
FRONT = "(document.querySelector('dialog[open]') ?? document.body)"
NAMED = f"""return [...{FRONT}.querySelectorAll(arguments[0])].find(
  (one) => (one.ariaLabel ?? one.textContent.trim()) === arguments[1] && one.ariaDisabled !== "true")"""
NOTE_ERRORS = """for (const kind of ["error", "unhandledrejection", "securitypolicyviolation"]) {
  window.addEventListener(kind, (event) => (document.body.dataset.wrong = `${kind}: ${event.message}`));
}"""


@contextmanager
def running_firefox(program, profile, url, screenshots):
    lines = (f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in PREFERENCES.items())
    (profile / "user.js").write_text("".join(lines))
    port = profile / "MarionetteActivePort"
    with subprocess.Popen([program, "--headless", "--marionette", "--no-remote", "--profile", profile]) as process:
        try:
            wait_for(lambda: port.exists() and port.read_text(), START_S)
            address = "127.0.0.1", int(port.read_text())
            with socket.create_connection(address, START_S) as connection, connection.makefile("rwb") as stream:
                yield FirefoxVisitor(stream, url, screenshots)
        finally:
            process.terminate()


class FirefoxVisitor:
    """As much of Visitor as the main path needs."""

    def __init__(self, stream, url, screenshots):
        self._stream, self._url, self._screenshots = stream, url, screenshots
        self._read()
        self._call("NewSession")
        self._call("SetWindowRect", width=WIDTHS[-1], height=1_000)

    def _read(self):
        length = b"".join(takewhile(lambda byte: byte.isdigit(), iter(lambda: self._stream.read(1), b"")))
        return json.loads(self._stream.read(int(length)))

    def _call(self, command, **parameters):
        request = json.dumps([0, 0, f"WebDriver:{command}", parameters]).encode()
        self._stream.write(b"%d:%b" % (len(request), request))
        self._stream.flush()
        *_, error, result = self._read()
        assert error is None, error
        return result.get("value")

    def _run(self, script, *arguments):
        return self._call("ExecuteScript", script=script, args=arguments)

    def _wait(self, script, *arguments):
        try:
            return wait_for(lambda: self._run(script, *arguments), WAIT_MS / 1000)
        except Exception as error:
            raise AssertionError(f"no {arguments} in {self._run(f'return {FRONT}.innerText')[:3000]!r}") from error

    def _click(self, element):
        self._call("ElementClick", id=next(iter(element.values())))

    def sign_in(self):
        self._call("Navigate", url=self._url)
        self.fill({"Operator token": token("administer")}, "Sign in")
        self.see("As seen by")
        self._run(NOTE_ERRORS)

    def click(self, *buttons):
        for name in buttons:
            button = self._wait(NAMED, "button", name)
            self._run("arguments[0].scrollIntoView({block: 'center'})", button)
            self._click(button)

    def fill(self, fields, button):
        for label, value in fields.items():
            field = self._wait(f"{NAMED}?.control", "label", label)
            option = self._run(
                "return [...arguments[0].children].find((one) => one.text === arguments[1])", field, value
            )
            if option:
                self._click(option)
            else:
                (identity,) = field.values()
                self._call("ElementClear", id=identity)
                self._call("ElementSendKeys", id=identity, text=value)
        self.click(button)

    def see(self, text):
        self._wait(f"return new RegExp(arguments[0]).test({FRONT}?.textContent)", text)

    def check_widths(self, name):
        """Only the window's own: Firefox has none as narrow as a phone."""
        assert (self._run(f"return ({CUT_OFF})()"), self._run("return document.body.dataset.wrong")) == ([], None)
        if self._screenshots:
            Path(self._screenshots, f"{name}.png").write_bytes(b64decode(self._call("TakeScreenshot", full=False)))
