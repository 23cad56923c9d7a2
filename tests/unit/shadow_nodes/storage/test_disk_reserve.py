from shadow_nodes.storage.disk_reserve import RESERVE, Reserve


def test_the_smaller_reserve_of_an_older_release_counts(tmp_path):
    (tmp_path / RESERVE).write_bytes(bytes(4096))
    reserve = Reserve(tmp_path)
    assert reserve.missing_bytes == reserve.size_bytes - 4096
    reserve.give_up()
    assert reserve.missing_bytes == reserve.size_bytes
