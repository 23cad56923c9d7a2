"""What clients can make the checks of access keep, or compute."""

from __future__ import annotations

import gc
import json
import time
import tracemalloc
from collections.abc import Callable

import jwt
import pytest

from distribution_manager.access import policy
from distribution_manager.access.access_control import AccessControl, AccessDeniedError
from distribution_manager.access.bearer_tokens import TokenChecker, UnauthenticatedError, key_id_in
from distribution_manager.access.iam_wildcards import matcher
from distribution_manager.access.key_cache import KeyRing
from distribution_manager.access.principals import Principal
from distribution_manager.core.etcd.records import AccessKeyRecord, Grant, QueueMetadata
from shadowq.protocol.limits import MIB
from shadowq.protocol.signing_keys import SigningKeys
from shadowq.v1.token_key import token_key
from tests.counting import lines_run

ACCOUNT = "0" * 12
SECRET = "s" * 32
ANYBODY = Principal("u", "u", "u", ACCOUNT, [Grant()])


def kept_bytes(work: Callable[[int], object], times: int) -> int:
    tracemalloc.start()
    try:
        for number in range(times):
            work(number)
        gc.collect(0)
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def denying_agents(*patterns: str) -> QueueMetadata:
    condition = {"StringLike": {"aws:UserAgent": patterns}}
    deny = {"Effect": "Deny", "Principal": "*", "Action": "*", "Resource": "*", "Condition": condition}
    return QueueMetadata(queue_id="1", name="q", attributes={"Policy": json.dumps({"Statement": deny})})


def test_denied_names_are_neither_kept_nor_quoted_whole() -> None:
    control, nobody = AccessControl("r", ACCOUNT), Principal("n", "n", "n", ACCOUNT)

    def deny(number: int) -> None:
        with pytest.raises(AccessDeniedError, match=r"^.{,500}$"):
            control.check(nobody, "SendMessage", f"{number}{'x' * MIB}", None, {})

    assert kept_bytes(deny, 10) < 2 * MIB


def test_a_key_may_have_any_rate() -> None:
    record = AccessKeyRecord(access_key_id="KEY", user="u", secret=SECRET, requests_per_second=10**400)
    key = KeyRing({"KEY": record}.get, ACCOUNT, now_s=lambda: 0.0).find("KEY")
    assert key is not None
    assert key.requests.take(1.0)


def test_long_scopes_are_not_kept() -> None:
    keys = SigningKeys(SECRET)
    assert kept_bytes(lambda number: keys.of(f"{number}/{'r' * 30_000}/sqs/aws4_request"), 50) < 30_000


def test_policies_are_kept_by_their_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy, "KEPT_CHARACTERS_MAX", 20_000)
    control = AccessControl("r", ACCOUNT)

    def check(number: int) -> None:
        queue = denying_agents(*(f"*{number}?{other}*" for other in range(500)))
        control.check(ANYBODY, "SendMessage", "q", queue, {"aws:useragent": "x"})

    assert kept_bytes(check, 20) < MIB


def test_a_condition_does_not_compare_a_long_value() -> None:
    control, queue = AccessControl("r", ACCOUNT), denying_agents("*bad*")
    control.check(ANYBODY, "SendMessage", "q", queue, {"aws:useragent": "x" * 1_024, "aws:referer": "x" * 9_999})
    with pytest.raises(AccessDeniedError, match="aws:useragent has more than 1024 characters"):
        control.check(ANYBODY, "SendMessage", "q", queue, {"aws:useragent": "x" * 1_025})


@pytest.mark.parametrize("unit", ["a?", "*a", "*a?"])
def test_ten_times_the_pattern_and_text_take_ten_times_the_steps(unit: str) -> None:
    def steps(size: int) -> int:
        return lines_run(lambda: matcher(f"*{unit * size}b*")("a" * 4 * size))

    assert steps(250) < 12 * steps(25)


@pytest.mark.parametrize("rest", [b'"x":' + b"[" * 3_000, b'"queue":"\xff"}'], ids=["nested", "not UTF-8"])
def test_a_signed_token_with_unreadable_claims_is_refused(rest: bytes) -> None:
    token = jwt.PyJWS().encode(b'{"aud":"a","exp":1,' + rest, token_key(SECRET), "HS256", {"kid": "k"})
    with pytest.raises(UnauthenticatedError, match="invalid"):
        TokenChecker(SECRET).check(token, "a", 0)


def test_long_tokens_are_refused() -> None:
    token = jwt.encode(
        {"aud": "a", "exp": time.time() + 60, "x": "x" * 9_000}, token_key(SECRET), "HS256", {"kid": "k"}
    )
    with pytest.raises(UnauthenticatedError, match="at most 8192"):
        key_id_in(token)
