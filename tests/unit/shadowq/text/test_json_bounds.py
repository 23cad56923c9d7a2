from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shadowq.text.json_bounds import check_json_bounds

TEXTS = st.text('\\"[]{},:a\u00e9', max_size=6)
VALUES = st.recursive(TEXTS | st.none(), lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=12)


def measured(value: Any) -> tuple[int, int]:
    """(the values within, the depth). An empty list or object counts as if it had one value."""
    if not isinstance(value, list | dict):
        return 0, 0
    inner = [measured(one) for one in (value.values() if isinstance(value, dict) else value)]
    return max(len(inner), 1) + sum(count for count, _ in inner), 1 + max((depth for _, depth in inner), default=0)


@pytest.mark.slow
@given(st.lists(VALUES, max_size=4))
def test_the_bounds_are_exact_whatever_the_strings_contain(value: list[Any]) -> None:
    text, (count, depth) = json.dumps(value), measured(value)
    check_json_bounds(text, count, depth)
    with pytest.raises(ValueError, match=f"at most {count - 1} values"):
        check_json_bounds(text, count - 1, depth)
    with pytest.raises(ValueError, match=f"at most {depth - 1} levels"):
        check_json_bounds(text, count, depth - 1)
