"""Somebody at a browser, who finds things by their roles and labels, as a screen reader does."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from benchmarks.harness.client import SqsClient
from benchmarks.harness.measuring import run_concurrently

TOOLS = Path(__file__).parents[3] / "tools" / "console"
AXE = TOOLS / "node_modules" / "axe-core" / "axe.min.js"
HOME, OTHER, THIRD = "eu-west-1", "eu-central-1", "eu-north-1"
PLACES_MS = {HOME: 0, OTHER: 22, THIRD: 40}
NAMES = {"look": "lee", "read": "rita", "operate": "otto", "administer": "ada"}
WAIT_MS = 60_000
TABS_MAX = 120
WIDTHS = (400, 1_280)
CUT_OFF = """async () => {
  await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
  const all = [...document.querySelectorAll("main :is(button, .badge, td.name), .top .badge")];
  const cut = all.filter((one) => {
    const frame = one.parentElement.closest("td, .frame, .card, dialog, .content").getBoundingClientRect();
    return one.getBoundingClientRect().right > Math.min(frame.right, innerWidth) + 1;
  });
  const page = document.documentElement.scrollWidth > innerWidth ? ["the page"] : [];
  return [...page, ...cut.map((one) => one.outerHTML.slice(0, 200))];
}"""


def token(role: str) -> str:
    return f"sqop_{role}"


def for_each(endpoint: str, items: Sequence[Any], call: Callable[[SqsClient, Any], Awaitable[object]]) -> None:
    """Many calls at a time. They need a thread: this one has Playwright's event loop."""
    rest = iter(items)

    async def run() -> None:
        async with SqsClient(endpoint) as client:
            await run_concurrently(16, lambda: call(client, next(rest)), calls=len(items))

    with ThreadPoolExecutor(1) as pool:
        pool.submit(asyncio.run, run()).result()


class Visitor:
    """``wrong``: errors of scripts, breaches of the policy, requests to the outside, and what axe-core has found."""

    def __init__(self, page: Any, consoles: dict[str, str], screenshots: str | None) -> None:
        self.page = page
        self.url = consoles[HOME]
        self.wrong: list[str] = []
        self._screenshots = screenshots
        own = tuple(f"{url}/" for url in consoles.values())
        page.set_default_timeout(WAIT_MS)
        page.on("pageerror", lambda error: self.wrong.append(error.stack))
        page.on("request", lambda request: request.url.startswith(own) or self.wrong.append(request.url))
        page.add_init_script("addEventListener('securitypolicyviolation', (e) => { throw Error(e.violatedDirective) })")

    @property
    def _front(self) -> Any:
        return self.page.locator("dialog[open], body:not(:has(dialog[open]))")

    def sign_in(self, role: str = "administer", at: str = "") -> None:
        self.go(at)
        self.fill({"Operator token": token(role)}, "Sign in")
        self.see("As seen by")

    def go(self, address: str) -> None:
        self.page.goto(f"{self.url}/#/{address}")

    def find(self, role: str, name: str | re.Pattern[str]) -> Any:
        return self._front.get_by_role(role, name=name, exact=True)

    def click(self, *buttons: str) -> None:
        for name in buttons:
            self.find("button", name).click()

    def fill(self, fields: dict[str, str], button: str) -> None:
        for label, value in fields.items():
            field = self._front.get_by_label(label, exact=True)
            (field.select_option if field.evaluate("(one) => one.tagName") == "SELECT" else field.fill)(value)
        self.click(button)

    def see(self, text: str, within: Any = None) -> None:
        """``text``: a regular expression."""
        try:
            (within or self._front).filter(has_text=re.compile(text)).wait_for()
        except Exception:
            raise AssertionError(f"no {text!r} in {self._front.inner_text()[:3000]!r}; {self.wrong}") from None

    def open_message(self) -> None:
        self.find("table", "Messages").get_by_role("button").first.click()

    def tab_to(self, role: str, name: str | re.Pattern[str], text: str = "\n") -> None:
        """Presses Tab until it has the focus, and types."""
        wanted = self.find(role, name)
        for _ in range(TABS_MAX):
            if wanted.evaluate("(one) => one.matches(':focus-visible')"):
                self.page.keyboard.type(text)
                return
            self.page.keyboard.press("Tab")
        raise AssertionError(f"the keyboard does not reach {name}")

    def let_charts_fill(self) -> None:
        """Only pictures need that."""
        if self._screenshots:
            self.page.wait_for_timeout(12_000)

    def examine(self, name: str) -> None:
        """All rules of axe-core, in dark and in light. At no width does a name, state or button leave the screen."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE.read_text())
        for scheme in ("dark", "light"):
            self.page.emulate_media(color_scheme=scheme)
            found = self.page.evaluate("axe.run({resultTypes: ['violations']}).then((all) => all.violations)")
            self.wrong += [f"{name}, {scheme}: {one['id']}: {one['nodes'][0]['html']}" for one in found]
            if self._screenshots:
                self.page.screenshot(path=f"{self._screenshots}/{name}-{scheme}.png", caret="initial")
        self.check_widths(name)

    def check_widths(self, name: str) -> None:
        size = self.page.viewport_size
        for width in WIDTHS:
            self.page.set_viewport_size(size | {"width": width})
            self.wrong += [f"{name}, {width} px: cut off: {one}" for one in self.page.evaluate(CUT_OFF)]
            if self._screenshots:
                whole = not self.page.locator("dialog[open]").count()
                self.page.screenshot(path=f"{self._screenshots}/{name}-{width}.png", full_page=whole)
        self.page.set_viewport_size(size)
