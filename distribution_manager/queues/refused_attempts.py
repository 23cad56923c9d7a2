"""Whether a refusal for overload holds for a whole call, and not only for its latest attempt.

Invariant: a retry counts as new only if this manager has refused every attempt before it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping

from distribution_manager.queues.errors import OverloadedError
from distribution_manager.queues.retry_headers import invocation_of, next_attempts
from shadowq.protocol.commands import FIRST_ATTEMPT

CALLS_MAX = 50_000


class RefusedAttempts:
    def __init__(self) -> None:
        self._last: OrderedDict[bytes, int] = OrderedDict()

    def is_new(self, headers: Mapping[str, str], access_key_id: str) -> bool:
        return self._is_new(*invocation_of(headers, access_key_id, ""))

    def _is_new(self, call: bytes, attempt: int) -> bool:
        return attempt == FIRST_ATTEMPT or (call in self._last and attempt in next_attempts(self._last[call]))

    def refuse(self, error: OverloadedError, headers: Mapping[str, str], access_key_id: str) -> OverloadedError:
        """Returns the error for this call. The calls of a bundle share the given one."""
        return OverloadedError(error.bottleneck, self.refuse_if_new(headers, access_key_id, error.is_certain))

    def refuse_if_new(self, headers: Mapping[str, str], access_key_id: str, is_known_new: bool = False) -> bool:
        """Whether no earlier attempt can have been executed. If so, the caller must refuse this one."""
        call, attempt = invocation_of(headers, access_key_id, "")
        is_new = is_known_new or self._is_new(call, attempt)
        if call and is_new and attempt >= FIRST_ATTEMPT:
            self._last[call] = attempt
            if len(self._last) > CALLS_MAX:
                self._last.popitem(last=False)
        return is_new
