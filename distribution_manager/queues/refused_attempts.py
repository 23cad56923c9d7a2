"""Whether a refusal for overload holds for a whole call, and not only for its latest attempt.

Invariant: a retry counts as new only if this manager has refused every attempt before it, and every retry
of its call that has begun here. First attempts are tracked only once they are refused.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping

from msgspec import Struct

from distribution_manager.queues.errors import OverloadedError
from distribution_manager.queues.retry_headers import invocation_of, next_attempts
from shadowq.protocol.commands import FIRST_ATTEMPT

CALLS_MAX = 50_000


class _Attempts(Struct, gc=False):
    """``begun``: how many retries may have been executed."""

    last_refused: int | None = None
    begun: int = 0


class RefusedAttempts:
    def __init__(self) -> None:
        self._calls: OrderedDict[bytes, _Attempts] = OrderedDict()

    def is_new(self, headers: Mapping[str, str], access_key_id: str) -> bool:
        return self._is_new(*invocation_of(headers, access_key_id, ""))

    def _is_new(self, call: bytes, attempt: int) -> bool:
        if attempt == FIRST_ATTEMPT:
            return True
        known = self._calls.get(call)
        if known is None or known.begun or known.last_refused is None:
            return False
        return attempt in next_attempts(known.last_refused)

    def begin_retry(self, headers: Mapping[str, str], access_key_id: str) -> None:
        """From now on it may have been executed, unless it is withdrawn."""
        self._track(invocation_of(headers, access_key_id, "")[0]).begun += 1

    def withdraw_retry(self, headers: Mapping[str, str], access_key_id: str) -> None:
        """It has begun, but is refused after all."""
        known = self._calls.get(invocation_of(headers, access_key_id, "")[0])
        if known is not None and known.begun:
            known.begun -= 1

    def refuse(self, error: OverloadedError, headers: Mapping[str, str], access_key_id: str) -> OverloadedError:
        """Returns the error for this call. The calls of a bundle share the given one."""
        return OverloadedError(error.bottleneck, self.refuse_if_new(headers, access_key_id, error.is_certain))

    def refuse_if_new(self, headers: Mapping[str, str], access_key_id: str, is_known_new: bool = False) -> bool:
        """Whether no earlier attempt can have been executed. If so, the caller must refuse this one."""
        call, attempt = invocation_of(headers, access_key_id, "")
        is_new = is_known_new or self._is_new(call, attempt)
        if call and is_new and attempt >= FIRST_ATTEMPT:
            self._track(call).last_refused = attempt
        return is_new

    def _track(self, call: bytes) -> _Attempts:
        known = self._calls.setdefault(call, _Attempts())
        if len(self._calls) > CALLS_MAX:
            self._calls.popitem(last=False)
        return known
