"""docs/incidents.md in a browser: a lost order is traced, and a bad release is undone while a region dies."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests import faults
from tests.drills.test_history import WAIT_S, Shop, client
from tests.histories import consume
from tests.integration.console.visitor import HOME, THIRD
from tests.integration.tasks.client import Queue
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]


def test_a_trace_shows_text_as_text_and_bodies_only_to_their_readers(you, sqs):
    queue, body = Queue(sqs, name="letters"), '<img src=x onerror="alert(1)"> order 4711'
    identity = queue.send(body)
    consume(queue, 1)
    you.sign_in("read", "trace")
    you.fill({"Id or text": "order 4711"}, "Trace")
    you.see(r"Found 1 message\..*letters: sent by .*letters: delivery 1 to .*letters: deleted by ")
    assert you.page.locator("pre").inner_text() == body
    you.examine("trace")
    you.page.set_viewport_size({"width": 400, "height": 850})
    you.examine("trace-narrow")
    you.fill({"Id or text": "order 4712"}, "Trace")
    you.see("Found 0 messages")
    you.click("Sign out")
    you.see("You are signed out")
    you.sign_in("look", f"trace/{identity}")
    you.see("letters: deleted by ")
    assert you.page.locator("pre").count() == 0
    you.fill({"Id": "order 4711"}, "Trace")
    you.see("the role read")


def test_exactly_the_lost_orders_are_handled_once(you, cluster):
    shop = Shop(Queue(client(cluster, THIRD), client(cluster, HOME), name="orders", PreferredPrimaryRegion=HOME))
    with ThreadPoolExecutor() as pool:
        running = [pool.submit(shop.produce), pool.submit(shop.keep_consuming)]
        try:
            wait_for(lambda: len(shop.handled) > 10, WAIT_S)
            since = shop.deploy(is_broken=True, at_a_second=True)
            wait_for(lambda: len(shop.lost) >= 40, WAIT_S)
            until = shop.deploy(is_broken=False, at_a_second=True)
            you.sign_in("operate", "queues/orders")
            you.see("Complete since")
            you.click("Undo deletes")
            times = {
                "Deleted after (UTC)": since[:19].removesuffix(":00"),
                "And before (UTC)": until[:19].removesuffix(":00"),
            }
            you.fill({**times, "Body contains": "refund", "Messages per second": "4"}, "Count")
            you.see(f"To put back: {len(shop.lost)} messages")
            you.examine("undo-counted")
            you.click(f"Put back {len(shop.lost)} messages")
            you.see(r"Putting back… [1-9]")
            assert faults.owner_of(cluster, "orders") == f"manager-{HOME}"
            cluster.kill(f"node-{HOME}", f"manager-{HOME}")
            you.see(f"Put back: {len(shop.lost)} messages")
            you.examine("undo-done")
        finally:
            shop.ended.set()
    for one in running:
        one.result()
    wait_for(lambda: shop.consume() or shop.handled.keys() >= set(shop.sent), WAIT_S)
    shop.consume()
    assert shop.handled == Counter(shop.sent)


def test_an_undo_that_would_break_an_order_needs_consent(you, sqs):
    queue = Queue(sqs, fifo=True)
    for body in "first", "second":
        queue.send(body, "ada")
    consume(queue, 2)
    you.sign_in("operate", f"queues/{queue.name}")
    you.click("Undo deletes")
    you.fill({"Body contains": "first"}, "Count")
    you.see(r"The range is from .* UTC to .* UTC")
    you.see("To undo anyway, give up “FIFO order”")
    assert you.page.get_by_role("button", name="Put back").count() == 0
    you.examine("undo-refused")
    you.fill({"Give up where needed": "order"}, "Count")
    you.click("Put back 1 message")
    you.see("Put back: 1 message")
    assert [one["Body"] for one in consume(queue, 1)] == ["first"]
