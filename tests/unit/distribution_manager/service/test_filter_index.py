"""The index of filter policies skips only those that cannot match, and nearly all of them."""

from __future__ import annotations

import json
import random

import pytest

from distribution_manager.service.filter_index import FilterIndex
from distribution_manager.service.filter_policies import Candidate, FilterPolicyError, read_filter_policy
from tests.counting import lines_run

LETTERS = "aAb*\U0010ffff"
NUMBERS = [-1, 0, 1, 1.0, 1.0000001, 1.5, 2, 10**9]
ADDRESSES = ["10.0.0.0", "10.0.0.255", "10.0.1.0", "::1"]


def text(chance: random.Random) -> str:
    return "".join(chance.choices(LETTERS, k=chance.randrange(4)))


def scalar(chance: random.Random) -> object:
    others = [True, False, None, 2**60, *ADDRESSES]
    return chance.choice([text(chance), text(chance), chance.choice(NUMBERS), chance.choice(others)])


def rule(chance: random.Random) -> object:
    of_text = {chance.choice(["prefix", "suffix", "wildcard", "equals-ignore-case"]): text(chance)}
    low, high = sorted(chance.sample(NUMBERS, 2))
    return chance.choice(
        [
            scalar(chance),
            of_text,
            of_text,
            {"anything-but": chance.choice([of_text, text(chance), [low, high]])},
            {"numeric": [chance.choice(["=", "<", "<=", ">", ">="]), low]},
            {"numeric": [chance.choice([">", ">="]), low, chance.choice(["<", "<="]), high]},
            {"cidr": f"{chance.choice(ADDRESSES)}/{chance.choice([0, 24, 32])}"},
            {"exists": chance.random() < 0.5},
        ]
    )


def policy(chance: random.Random, depth: int = 2) -> dict:
    keys = chance.sample(["x", "y", "x.y", "$or"] if depth else ["x", "y"], chance.choice([1, 1, 2]))
    found = {key: [rule(chance) for _ in range(chance.randint(1, 3))] for key in keys}
    if "$or" in found:
        found["$or"] = [policy(chance, depth - 1) for _ in range(2)]
    elif depth and chance.random() < 0.2:
        found[keys[0]] = policy(chance, depth - 1)
    return found


def value(chance: random.Random, depth: int = 2) -> object:
    if not depth or chance.random() < 0.6:
        return scalar(chance)
    return fields(chance, depth - 1) if chance.random() < 0.5 else [value(chance, depth - 1) for _ in range(3)]


def fields(chance: random.Random, depth: int = 2) -> dict:
    return {key: value(chance, depth) for key in chance.sample(["x", "y", "x.y", "z"], chance.randrange(4))}


def message(found: dict) -> Candidate:
    def attribute(one: object) -> tuple[str, str]:
        if isinstance(one, str):
            return "String", one
        return "Number" if type(one) in (int, float) else "String.Array", json.dumps(one)

    return Candidate(json.dumps(found), [(name, *attribute(one)) for name, one in found.items()])


def indexed(policies: list) -> FilterIndex:
    index = FilterIndex(on_body=policies[0].on_body)
    for place, one in enumerate(policies):
        index.add(one, 1 << place)
    return index


@pytest.mark.parametrize("scope", ["MessageBody", "MessageAttributes"])
@pytest.mark.parametrize("seed", range(4))
def test_it_selects_what_each_filter_selects(seed: int, scope: str) -> None:
    chance, policies = random.Random(seed), [read_filter_policy("{}", scope)]
    while len(policies) < 150:
        try:
            policies.append(read_filter_policy(json.dumps(policy(chance)), scope))
        except FilterPolicyError:
            continue
    index, matches, skipped = indexed(policies), 0, 0
    for found in (fields(chance) for _ in range(80)):
        alone, through_index = message(found), message(found)
        wanted = [place for place, one in enumerate(policies) if one.matches(alone)]
        bits = index.select(through_index)
        assert [at for at, one in enumerate(policies) if bits >> at & 1 and one.matches(through_index)] == wanted, found
        matches, skipped = matches + len(wanted), skipped + len(policies) - bits.bit_count()
    assert min(matches, skipped) > 500


@pytest.mark.parametrize(
    ("of_number", "sent"),
    [
        (lambda n: f"kind-{n}", "kind-7"),
        (lambda n: n, 7),
        (lambda n: {"prefix": f"{n}/"}, "7/a"),
        (lambda n: {"suffix": f"/{n}"}, "a/7"),
        (lambda n: {"wildcard": f"{n}/*/a"}, "7/b/a"),
        (lambda n: {"wildcard": f"*/{n}"}, "b/7"),
        (lambda n: {"equals-ignore-case": f"Kind-{n}"}, "KIND-7"),
        (lambda n: {"numeric": [">=", n, "<", n + 1]}, 7.5),
        (lambda n: {"cidr": f"10.{n // 256}.{n % 256}.0/24"}, "10.0.7.1"),
        (lambda n: {"exists": n == 7}, "any"),
    ],
)
def test_policies_that_do_not_match_cost_no_work(of_number, sent: object) -> None:
    lines = []
    for count in 10, 300:
        texts = (json.dumps({"source": ["shop"], "k": [of_number(number)]}) for number in range(count))
        index = indexed([read_filter_policy(one, "MessageBody") for one in texts])
        assert index.select(message({"source": "shop", "k": sent})) == 1 << 7
        lines.append(lines_run(lambda index=index: index.select(message({"source": "shop", "k": sent}))))
    assert lines[0] == lines[1]


@pytest.mark.parametrize("body", ['{"k": ' + "[" * 100_000, json.dumps({"k": [[]] * 300_000})], ids=range(2))
def test_a_message_that_is_beyond_the_index_is_left_to_the_policies(body: str) -> None:
    index = indexed([read_filter_policy(json.dumps({key: [1]}), "MessageBody") for key in "kl"])
    assert index.select(Candidate(body, [])) == 0b11
