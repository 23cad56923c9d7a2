"""Counts the steps that a regular expression takes. ``re`` cannot tell, so this backtracks over its parse tree.

The texts are made from the pattern: what leads to a repeat, much of what it repeats, and an end that does not match.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from re import _compiler, _parser
from typing import Any

REPEATS = 6
GROWTH_MAX = 20
"""For ten times the repeats. It is a hundred if the pattern is quadratic."""
STEPS_MAX = 50_000
_END = "\n\0"
_CHARACTERS = ("LITERAL", "NOT_LITERAL", "IN", "ANY")

Nodes = Sequence[tuple[Any, Any]]


class _TooManyStepsError(Exception):
    pass


class Backtracker:
    def __init__(self, pattern: str, flags: int = 0) -> None:
        self._tree = _parser.parse(pattern, flags)
        self._simple: dict[int, re.Pattern[str]] = {}
        self._text, self._steps = "", 0
        classes = [self._compiled(node) for node in _characters(self._tree)]
        alike = {tuple(not one.match(letter) for one in classes): letter for letter in sorted({*pattern, *"0a \n"})}
        self._alphabet = list(alike.values())
        """One of each kind of character that the pattern tells apart."""

    def slow_text(self, method: str) -> str | None:
        """A text on which the steps grow faster than its length. ``method``: match, fullmatch or search."""
        for before, repeated in sorted(set(self._pumps(self._tree, ""))):
            pumps = [(before, repeated), *([("", before + repeated)] if method == "search" else [])]
            for start, unit in pumps:
                few, many = (self.steps(start + unit * times * REPEATS + _END, method) for times in (1, 10))
                if many > min(GROWTH_MAX * few, STEPS_MAX):
                    return start + unit * REPEATS + _END
        return None

    def steps(self, text: str, method: str) -> int:
        self._text, self._steps = text, 0
        with contextlib.suppress(_TooManyStepsError):
            for start in range(len(text) + 1 if method == "search" else 1):
                if any(method != "fullmatch" or end == len(text) for end in self._ends(self._tree.data, start)):
                    break
        return self._steps

    def _compiled(self, node: tuple[Any, Any]) -> re.Pattern[str]:
        """For a node that cannot backtrack."""
        if id(node) not in self._simple:
            self._simple[id(node)] = _compiler.compile(_parser.SubPattern(self._tree.state, [node]))
        return self._simple[id(node)]

    def _ends(self, nodes: Nodes, at: int) -> Iterator[int]:
        """Where a match from ``at`` can end, in the order in which ``re`` tries."""
        if not nodes:
            yield at
            return
        for end in self._ends_of_one(nodes[0], at):
            yield from self._ends(nodes[1:], end)

    def _ends_of_one(self, node: tuple[Any, Any], at: int) -> Iterator[int]:
        self._steps += 1
        if self._steps > STEPS_MAX:
            raise _TooManyStepsError
        kind, value = node[0].name, node[1]
        if kind in ("MAX_REPEAT", "MIN_REPEAT"):
            yield from self._repeat(value, at, 0, greedy=kind == "MAX_REPEAT")
        elif kind in ("POSSESSIVE_REPEAT", "ATOMIC_GROUP"):
            ends = self._ends(value.data, at) if kind == "ATOMIC_GROUP" else self._repeat(value, at, 0, greedy=True)
            yield from [] if (end := next(ends, None)) is None else [end]
        elif kind == "SUBPATTERN":
            yield from self._ends(value[-1].data, at)
        elif kind == "BRANCH":
            for branch in value[1]:
                yield from self._ends(branch.data, at)
        elif kind in ("ASSERT", "ASSERT_NOT") and value[0] > 0:
            if (next(self._ends(value[1].data, at), None) is None) == (kind == "ASSERT_NOT"):
                yield at
        elif found := self._compiled(node).match(self._text, at):
            yield found.end()

    def _repeat(self, repeat: Any, at: int, count: int, *, greedy: bool) -> Iterator[int]:
        least, most, body = repeat
        if count >= least and not greedy:
            yield at
        for end in self._ends(body.data, at) if count < most else ():
            if end > at or count < least:
                yield from self._repeat(repeat, end, count + 1, greedy=greedy)
        if count >= least and greedy:
            yield at

    def _pumps(self, nodes: Any, before: str) -> Iterator[tuple[str, str]]:
        """For each repeat without a bound: (a text that leads to it, a text that it repeats)."""
        for node in nodes:
            kind, value = node[0].name, node[1]
            if kind.endswith("REPEAT") and value[1] == _parser.MAXREPEAT:
                yield from ((before, unit) for unit in self._samples(value[2]) if unit)
            for inner in _inner(node):
                yield from self._pumps(inner, before)
            before += self._samples([node])[0]

    def _samples(self, nodes: Any) -> list[str]:
        """Short texts that match."""
        choices = []
        for node in nodes:
            if node[0].name in _CHARACTERS:
                choices.append([one for one in self._alphabet if self._compiled(node).match(one)] or [""])
            else:
                times = node[1][0] if node[0].name.endswith("REPEAT") else not node[0].name.startswith("ASSERT")
                choices.append([one * times for inner in _inner(node) for one in self._samples(inner)] or [""])
        most = max(map(len, choices), default=1)
        return list(dict.fromkeys("".join(some[place % len(some)] for some in choices) for place in range(most)))


def _characters(nodes: Any) -> Iterator[tuple[Any, Any]]:
    for node in nodes:
        if node[0].name in _CHARACTERS:
            yield node
        for inner in _inner(node):
            yield from _characters(inner)


def _inner(node: tuple[Any, Any]) -> list[Any]:
    kind, value = node[0].name, node[1]
    if kind.endswith("REPEAT") or kind in ("SUBPATTERN", "ASSERT", "ASSERT_NOT"):
        return [value[-1]]
    return value[1] if kind == "BRANCH" else [value] if kind == "ATOMIC_GROUP" else []
