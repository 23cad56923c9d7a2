"""SQL decodes rows as Python does. tests/drills/test_postgresql.py reads the view of a running cluster."""

from __future__ import annotations

import msgspec

from shadowq.protocol.ids import COUNTER_BITS, INDEX_BITS, SESSION_BITS, message_id
from tests.unit.shadow_nodes.storage.postgres.site import DATABASE, Site


def test_fields_of_every_width_and_message_ids(site: Site) -> None:
    site.open()
    numbers = [sign * (1 << bits) + step for bits in range(63) for sign in (1, -1) for step in (-1, 0)]
    texts = ["é😀'\\", *("x" * size for size in (0, 31, 32, 255, 256, 65_535, 65_536))]
    with site.server.connect(DATABASE) as connection:
        values = [numbers, texts, None, [], [[1, [2]], 3], [[4]]]
        found = connection.execute("SELECT shadowq.unpack(%s)", [msgspec.msgpack.encode([b"x" * 300, values])]).fetchone()
        assert found == ([None, values],)
        for parts in ([0, 0, 0], [4097, 5, 3], [(1 << bits) - 1 for bits in (SESSION_BITS, COUNTER_BITS, INDEX_BITS)]):
            found = connection.execute("SELECT shadowq.message_id(%s, %s, %s)::text", parts).fetchone()
            assert found == (message_id(*parts),)
