from __future__ import annotations

from urllib.parse import parse_qsl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distribution_manager.frontends.sqs.forms import STRAY_PERCENTS_MAX, form_fields
from tests.counting import lines_run

PARTS = [*"%&=+\\xnN{4a\u00e9\n", "%41", "%5C", "%25", "%2b", "%26", "%C3%A9", "%ff", "%00"]


@given(st.lists(st.sampled_from(PARTS), max_size=12).map("".join))
def test_it_reads_what_the_standard_library_reads(form: str) -> None:
    try:
        expected = parse_qsl(form, keep_blank_values=True, errors="strict")
    except ValueError:
        with pytest.raises(ValueError, match="utf-8"):
            form_fields(form.encode(), 20)
    else:
        assert form_fields(form.encode(), 20) == expected


def test_escapes_take_no_steps() -> None:
    assert lines_run(lambda: form_fields(b"a=" + b"%41" * 10_000 + b"%" * STRAY_PERCENTS_MAX, 1)) < 50
