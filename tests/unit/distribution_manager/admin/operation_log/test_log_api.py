"""The parameters of the API for the operation log."""

from __future__ import annotations

from typing import Any

import pytest

from distribution_manager.admin.operation_log.log_api import locate
from distribution_manager.admin.operation_log.log_reader import MistakeError


@pytest.mark.parametrize("name", ["from", "to", "since_ms", "until_ms", "after_index"])
@pytest.mark.parametrize("text", ["-1", "x", "²", "9" * 19, "9" * 5_000])
async def test_text_instead_of_a_number_is_refused(name: str, text: str) -> None:
    """The call is refused before any node is asked."""
    nobody: Any = None
    with pytest.raises(MistakeError, match=f"{name}: .* is not a whole number"):
        await locate(nobody, "q", {name: text})
