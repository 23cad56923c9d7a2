"""Whether a refusal for overload holds for a whole call, and not only for its latest attempt.

Invariant: a retry counts as new only if this manager has refused every attempt before it, and every retry
of its call that has begun here. First attempts are tracked only once they are refused.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping

from msgspec import Struct

from distribution_manager.queues.errors import OverloadedError
from distribution_manager.queues.retry_headers import ID_HEADERS, invocation_of, next_attempts
from shadowq.protocol.commands import FIRST_ATTEMPT

CALLS_MAX = 50_000


class _Attempts(Struct, gc=False):
    """``begun``: how many retries may have been executed."""

    last_refused: int | None = None
    begun: int = 0


class RefusedAttempts:
    def __init__(self) -> None:
        self._calls: OrderedDict[int, _Attempts] = OrderedDict()
        """By the hash of the access key id and the invocation id."""

    def is_new(self, headers: Mapping[str, str], access_key_id: str) -> bool:
        _, attempt = invocation_of(headers, access_key_id, "")
        return attempt == FIRST_ATTEMPT or self._follows_refusal(hash((access_key_id, _id_of(headers))), attempt)

    def _follows_refusal(self, call: int, attempt: int) -> bool:
        known = self._calls.get(call)
        if known is None or known.begun or known.last_refused is None:
            return False
        return attempt in next_attempts(known.last_refused)

    def begin_retry(self, headers: Mapping[str, str], access_key_id: str) -> None:
        """From now on it may have been executed, unless it is withdrawn."""
        self._track(hash((access_key_id, _id_of(headers)))).begun += 1

    def withdraw_retry(self, headers: Mapping[str, str], access_key_id: str) -> None:
        """It has begun, but is refused after all."""
        known = self._calls.get(hash((access_key_id, _id_of(headers))))
        if known is not None and known.begun:
            known.begun -= 1

    def refuse(self, error: OverloadedError, headers: Mapping[str, str], access_key_id: str) -> OverloadedError:
        """Returns the error for this call. The calls of a bundle share the given one."""
        _, attempt = invocation_of(headers, access_key_id, "")
        is_certain = self.refuse_if_new(access_key_id, _id_of(headers), attempt, error.is_certain)
        return OverloadedError(error.bottleneck, is_certain)

    def refuse_if_new(self, access_key_id: str, invocation_id: str, attempt: int, is_known_new: bool = False) -> bool:
        """Whether no earlier attempt can have been executed. If so, the caller must refuse this one."""
        call = hash((access_key_id, invocation_id))
        is_new = is_known_new or attempt == FIRST_ATTEMPT or self._follows_refusal(call, attempt)
        if invocation_id and is_new and attempt >= FIRST_ATTEMPT:
            self._track(call).last_refused = attempt
        return is_new

    def _track(self, call: int) -> _Attempts:
        known = self._calls.setdefault(call, _Attempts())
        if len(self._calls) > CALLS_MAX:
            self._calls.popitem(last=False)
        return known


def _id_of(headers: Mapping[str, str]) -> str:
    return next(filter(None, map(headers.get, ID_HEADERS)), "")
