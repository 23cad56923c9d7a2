"""A receive that asks for less keeps one fingerprint for each call that it may still answer."""

import pytest

from distribution_manager.core.overload.operation_costs import ReceiveSizes
from shadowq.protocol.commands import FINGERPRINT_BYTES, Receive


@pytest.mark.parametrize(
    ("message_bytes", "calls", "asked", "kept"),
    [(1_000, 10, 10, 10), (200_000, 10, 2, 2), (200_000, 1, 2, 1), (1_000_000, 0, 1, 0)],
)
def test_shortened_receives(message_bytes, calls, asked, kept):
    sizes, fingerprints = ReceiveSizes(), bytes(range(calls * FINGERPRINT_BYTES))
    sizes.hear_result("q/0", 3 * message_bytes, asked=10, got=3, is_nearby=False)
    shortened = sizes.shortened("q/0", Receive(10, 5_000, calls=fingerprints))
    assert shortened == Receive(asked, 5_000, calls=fingerprints[: kept * FINGERPRINT_BYTES])


def test_one_small_message_among_huge_ones_does_not_lengthen_receives():
    sizes = ReceiveSizes()
    for size_bytes in (1_000_000, 100):
        sizes.hear_result("q/0", size_bytes, asked=1, got=1, is_nearby=False)
    assert sizes.shortened("q/0", Receive(10, 5_000)).max_messages == 1
