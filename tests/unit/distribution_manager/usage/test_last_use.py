"""The time of a key's last use."""

from distribution_manager.usage.last_use import KEY, PRECISION_MS, LastUse
from tests.unit.distribution_manager.memory_manager import start_memory_manager

NOW_MS = 1_800_000_000_000


async def test_it_is_written_once_a_minute_never_falls_and_has_only_existing_keys():
    manager = await start_memory_manager()
    etcd, existing = manager.coordination, {"A", "B"}
    last_use = LastUse(etcd, existing)
    await last_use.note(["A", "role:x", ""], NOW_MS)
    written = await etcd.get(KEY)
    await last_use.note(["A"], NOW_MS + PRECISION_MS - 1)
    assert await etcd.get(KEY) == written
    await last_use.note(["A", "B"], NOW_MS - 5)
    assert await last_use.read() == {"A": NOW_MS, "B": NOW_MS - 5}
    existing.remove("B")
    await last_use.note(["A"], NOW_MS + PRECISION_MS)
    assert await last_use.read() == {"A": NOW_MS + PRECISION_MS}
    await manager.close()
