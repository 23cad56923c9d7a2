"""docs/incidents.md in a browser: a bad release is seen, paused, fixed and retried, while orders keep coming."""

import json
import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count

import pytest

from shadowq import BlockingClient
from tests.integration.console import releases
from tests.integration.console.test_causes import row
from tests.integration.console.visitor import HOME, THIRD, for_each
from tests.integration.tasks.client import Queue
from tests.releases import REPOSITORY
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

MANAGER_SETTINGS = ("--consumer-window-s=3",)
OTHER_QUEUES = ("audit", "emails", "fraud-checks", "invoices")
REASON = "release 2.0 fails every charge"


@pytest.fixture
def deployed(cluster, tmp_path):
    """Runs a release of the consumer, in another region than the producer's."""

    @contextmanager
    def run(program, release):
        variables = {
            "RELEASE": release,
            "LEDGER": str(tmp_path / "ledger"),
            "SHADOWQ_GRPC": cluster.addresses("grpc")[THIRD],
            "AWS_ENDPOINT_URL": cluster.endpoints[THIRD],
            "AWS_DEFAULT_REGION": THIRD,
            **dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "shop"),
        }
        with subprocess.Popen([sys.executable, "-m", *program], env=os.environ | variables, cwd=REPOSITORY) as process:
            try:
                yield
            finally:
                process.terminate()

    (tmp_path / "ledger").touch()
    for_each(cluster.endpoints[HOME], OTHER_QUEUES, lambda client, name: client.create_queue(name))
    return run


@contextmanager
def ordering(send):
    """Yields the numbers of the orders that were acknowledged."""
    ended, numbers = threading.Event(), []

    def produce():
        for number in count():
            send({"number": number, "currency": "EUR"})
            numbers.append(number)
            if ended.wait(0.2):
                return

    with ThreadPoolExecutor(1) as pool:
        producing = pool.submit(produce)
        try:
            yield numbers
        finally:
            ended.set()
        producing.result()


def first_click(you, queue):
    you.sign_in("operate")
    top = you.find("table", "Queues").get_by_role("row").nth(1)
    you.see(rf"^{queue}Failing\s*\d\d+ dead letters", top)
    you.examine(f"{queue}-1-first-page")
    top.get_by_role("link", name=re.compile("dead letters")).click()


def pause(you, queue, consumer):
    you.page.locator(".heading").get_by_role("link", name=queue, exact=True).click()
    you.see(consumer, you.find("table", "Consumers"))
    you.click("Pause queue")
    you.page.get_by_label("Reason").fill(REASON)
    you.examine(f"{queue}-4-pause")
    you.click("Pause")
    you.see(f"Paused by operator otto since .*: {REASON}")


def see_no_consumer_poll(you):
    you.see(r"^(?!.*Polling).* ago", you.find("table", "Consumers"))


def resume(you, queue, ledger):
    """The new release runs, and gets nothing until then."""
    consumers = you.find("table", "Consumers")
    you.see("Polling", consumers)
    you.examine(f"{queue}-5-paused")
    you.go("queues")
    you.see(rf"^{queue}Paused", you.find("table", "Queues").get_by_role("row").nth(1))
    you.find("link", queue).click()
    assert ledger.read_text() == ""
    you.click("Resume queue")
    you.fill({"Limit (messages per second)": "50"}, "Resume")
    you.see("at most 50 messages per second")
    wait_for(ledger.read_text, 60, "a charge")
    you.examine(f"{queue}-6-resumed")
    you.click("Remove the limit", "Remove")
    you.page.get_by_text("at most 50").wait_for(state="detached")


def redrive(you, queue, group):
    you.page.locator(".heading").get_by_role("link", name=f"{queue}-dead").click()
    you.see(r"\d+ messages in \d groups?")
    row(you, group).get_by_role("button", name="Redrive group").click()
    you.see(r"Redrive: finished\s*\d\d+ messages redriven")
    you.examine(f"{queue}-7-redriven")
    you.click("Done")


def check_all_are_charged(you, queue, numbers, ledger):
    wait_for(lambda: set(ledger.read_text().splitlines()) == {f"{number} EUR" for number in numbers}, 60, "all charges")
    you.go("queues")
    you.see(rf"{queue}Available", you.find("table", "Queues"))


def test_with_a_typed_function(you, cluster, deployed, tmp_path):
    program, ledger = ["shadowq.worker", f"{releases.__name__}:app"], tmp_path / "ledger"
    client = BlockingClient(cluster.addresses("grpc")[HOME])
    with ThreadPoolExecutor(1) as pool:  # this thread has Playwright's event loop
        list(pool.map(releases.refund.using(client=client).submit, (9001, 9002)))
    with ExitStack() as shop:
        numbers = shop.enter_context(ordering(releases.charge.using(client=client).submit))
        with deployed(program, "2.0"):
            first_click(you, "payments")
            you.see(r"chargeKeyError: .currency_code.\d\d.*refundValueError: order # was never paid2")
            you.examine("payments-2-causes")
            you.click("KeyError: 'currency_code'")
            you.see(r'releases.py", line \d+, in charge')
            you.examine("payments-3-error")
            you.click("Close")
            pause(you, "payments", r":\d+127\.0\.0\.1.*shadowq/")
        see_no_consumer_poll(you)
        with deployed(program, "2.1"):
            resume(you, "payments", ledger)
            redrive(you, "payments", "KeyError")
            you.see("2 messages in 1 group")
            shop.close()
            check_all_are_charged(you, "payments", numbers, ledger)


def test_with_a_plain_consumer(you, sqs, deployed, tmp_path):
    program, ledger, dead = [releases.__name__], tmp_path / "ledger", Queue(sqs, name="charges-dead")
    queue = Queue(sqs, name="charges", RedrivePolicy=dead.takes_dead_letters(2), VisibilityTimeout=2)

    def send(order):
        attributes = {"type": {"DataType": "String", "StringValue": "order.placed"}}
        sqs.send_message(QueueUrl=queue.url, MessageBody=json.dumps(order), MessageAttributes=attributes)

    with ExitStack() as shop:
        numbers = shop.enter_context(ordering(send))
        with deployed(program, "2.0"):
            first_click(you, "charges")
            you.click("No error was reported")
            you.see('"currency": "EUR"')
            you.click("Close")
            you.fill({"Group by attribute": "type"}, "Count again")
            you.see(r"order\.placed\d\d", you.find("table", "Failures by cause"))
            you.examine("charges-2-causes")
            pause(you, "charges", f"Boto3/.*{THIRD}")
        see_no_consumer_poll(you)
        wait_for(lambda: queue.get("ApproximateNumberOfMessagesNotVisible") == "0", 60, "the last timeouts")
        with deployed(program, "2.1"):
            resume(you, "charges", ledger)
            wait_for(lambda: queue.get("ApproximateNumberOfMessages") == "0", 60, "the end of the backlog")
            redrive(you, "charges", "charges")
            you.see("No dead letters")
            shop.close()
            check_all_are_charged(you, "charges", numbers, ledger)
