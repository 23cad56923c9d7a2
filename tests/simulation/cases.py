"""Which cases of a test CI runs."""

import pytest


def further(*values: object, id: str | None = None) -> object:
    """Return a case that CI leaves out. Its test must have another case that CI runs."""
    return pytest.param(*values, id=id, marks=pytest.mark.long)
