"""The work for a page of messages does not grow with the queue."""

from shadow_nodes.core.machine.diagnostics.browsing import FOLDING_COST, READ_PER_PAGE_BYTES_MAX
from shadowq.protocol.browsing import Browse, Cursor, Filter
from shadowq.protocol.commands import Content, Delete, Receive, Send, Upgrade
from tests.counting import lines_run
from tests.unit.shadow_nodes.core.machine.machine_driver import Shard, handles


def fifo_with_gaps(count):
    """Every other message is deleted."""
    shard = Shard(fifo=True, content_based_deduplication=True)
    shard.do(Upgrade(6))
    for start in range(0, count, 10):
        shard.do(Send([Content(str(number), group_id=str(number)) for number in range(start, start + 10)]))
        shard.do(Delete(handles(shard.do(Receive(10, 600_000)))[::2]))
    return shard


def page(shard, cursor, wanted=Filter()):  # noqa: B008 - frozen
    return shard.machine.page(Browse(0, cursor, wanted, 10, True), shard.now)


def test_gaps_between_keys_do_not_make_each_page_search_the_queue():
    def second_page_lines(count):
        shard = fifo_with_gaps(count)
        cursor = page(shard, Cursor()).cursor
        return lines_run(lambda: page(shard, cursor))

    assert second_page_lines(1_000) <= second_page_lines(100)


def test_pages_across_gaps_have_each_message_once():
    shard, cursor, bodies = fifo_with_gaps(100), Cursor(), []
    while cursor:
        found = page(shard, cursor)
        cursor = found.cursor
        bodies += [one.message.content.body for one in found.found]
    assert bodies == [str(number) for number in range(1, 100, 2)]


def test_a_loose_search_reads_less_at_a_time():
    shard = Shard()
    shard.send(*["x" * (READ_PER_PAGE_BYTES_MAX // FOLDING_COST)] * 4)
    assert page(shard, Cursor(), Filter(body="y")).examined == 4
    assert page(shard, Cursor(), Filter(body="y", loosely=True)).examined == 1
