"""Several blocking calls at once: each waits for a round trip between regions."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Sequence
from typing import Final, TypeVar

PARALLEL_CALLS_MAX: Final = 16

T = TypeVar("T")


def in_parallel(call: Callable[[T], object], items: Sequence[T], calls_max: int = PARALLEL_CALLS_MAX) -> None:
    """Raises the first error, once all calls have ended. Unlike an executor, it also works while Python exits."""
    waiting, errors = iter(items), []

    def work() -> None:
        try:
            for item in waiting:
                call(item)
        except Exception as error:
            errors.append(error)

    helpers = []
    with contextlib.suppress(RuntimeError):  # no more threads can be started
        for _ in range(min(len(items), calls_max) - 1):
            helper = threading.Thread(target=work, name="shadowq-call", daemon=True)
            helper.start()
            helpers.append(helper)
    work()
    for helper in helpers:
        helper.join()
    if errors:
        raise errors[0]
