"""Waiting polls are checked again only when their key or their queue has changed."""

import asyncio
from types import SimpleNamespace

import pytest

from distribution_manager.access.access_control import AccessDeniedError
from distribution_manager.access.principals import Principal
from distribution_manager.driver import Wait
from distribution_manager.service.waiting_permissions import WaitingPermissions


class Polls:
    """Of one key on one queue. The addresses in ``denied`` are refused."""

    def __init__(self, policy):
        self.timers, self.checks, self.denied = [], 0, set()
        self.queue, self.key = SimpleNamespace(attributes={"Policy": policy}), Principal("first")
        self.principal = Principal("first", look_up=self._look_up)
        self.permissions = WaitingPermissions(lambda _: [self.queue])
        self.waits = {address: Wait() for address in "abc"}
        for address, wait in self.waits.items():
            self.permissions.add(self.principal, "q", wait, lambda address=address: self._refusal(address))

    def _look_up(self):
        if self.key is None:
            raise AccessDeniedError("revoked")
        return self.key

    def _refusal(self, address):
        self.checks += 1
        return AccessDeniedError("no") if address in self.denied else None

    def ended(self):
        return {address for address, wait in self.waits.items() if wait.is_over}


@pytest.fixture
async def timers(monkeypatch):
    found = []
    monkeypatch.setattr(asyncio.get_running_loop(), "call_later", lambda _, action, context: found.append(action))
    yield found
    monkeypatch.undo()


async def test_nothing_is_checked_while_nothing_changes(timers):
    polls = Polls("{}")
    for _ in range(10):
        timers.pop()()
    assert (polls.checks, polls.ended()) == (3, set())
    for wait in polls.waits.values():
        polls.permissions.remove(polls.principal, "q", wait)
    timers.pop()()
    assert timers == []


@pytest.mark.parametrize("change", ["revoked", "grants", "policy", "time"])
async def test_a_change_ends_the_polls_that_it_forbids(timers, change):
    polls = Polls('{"Condition": {"DateLessThan": {"aws:CurrentTime": "2030"}}}' if change == "time" else "{}")
    timers.pop()()
    polls.denied = {"b"}
    polls.key = {"revoked": None, "grants": Principal("second")}.get(change, polls.key)
    polls.queue = SimpleNamespace(attributes={}) if change == "policy" else polls.queue
    timers.pop()()
    assert polls.ended() == {"b"}
