"""Damaged input from a peer is a ProtocolError, whatever msgspec raises."""

import pytest

from shadowq.protocol.errors import ProtocolError
from shadowq.protocol.value import peer_decoder


@pytest.mark.parametrize("data", [b"", b"\x91\xa1\xff", b"\x91" * 1_000_000], ids=["empty", "no UTF-8", "nested"])
def test_damaged_input(data):
    with pytest.raises(ProtocolError, match="not a list"):
        peer_decoder(list, "a list")(data)
