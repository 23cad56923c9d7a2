from __future__ import annotations

from shadowq.text.quoting import QUOTED_CHARACTERS_MAX, abridged, excerpt


def test_only_a_long_value_is_cut() -> None:
    fits = "x" * QUOTED_CHARACTERS_MAX
    assert (excerpt(fits), excerpt(12), excerpt(fits + "y")) == (fits, "12", fits[:-3] + "...")


def test_a_long_sentence_keeps_its_reason() -> None:
    assert abridged(f"Value {'x' * 1_000} is too long.", 28) == "Value xxxxx...x is too long."
    assert abridged("Value x is too long.", 28) == "Value x is too long."
