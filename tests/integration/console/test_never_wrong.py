"""The console says nothing untrue, leaves out nothing without a word, and does no more than was confirmed."""

import re

import pytest

from tests.integration.console.test_causes import row
from tests.integration.console.test_in_a_browser import held
from tests.integration.console.visitor import HOME, OTHER, THIRD, for_each
from tests.integration.tasks.client import Queue
from tests.integration.test_causes import dead_letters, fail_all, letter
from tests.topic_clients import Clients
from tests.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_old_figures_say_so_and_a_group_is_deleted_as_it_was_counted(you, cluster, sqs):
    queue, dead = dead_letters(sqs, [letter(f"early {n}", "Timeout") for n in range(7)])
    you.sign_in("operate", f"queues/{dead.name}")
    you.see("7 messages in 1 group")
    queue.send_batch(*(letter(f"late {n}", "Timeout") for n in range(9)))
    fail_all(queue, dead, 16)
    you.see("(Out of date: 7 then, 16 now.*){2}")
    you.examine("out-of-date")
    you.click("Delete group", "Delete 7 messages", "Done")
    you.see("9 messages in 1 group")
    assert sorted(held(cluster, dead.name)) == [f"late {n}" for n in range(9)]

    you.page.route("**/admin/status*", lambda route: route.fulfill(status=503, json={"error": "too busy"}))
    you.see(r"Parts of this page are as of \d\d:\d\d:\d\d UTC: too busy")
    you.page.unroute_all(behavior="wait")
    sqs.purge_queue(QueueUrl=dead.url)
    you.see("^(?!.*Parts of this page).*Out of date: 9 then, 0 now")
    you.click("Refresh messages")
    you.see("No dead letters.*No messages")


def test_a_redrive_keeps_its_rate_and_says_where_it_has_stopped(you, cluster, sqs):
    queue, dead = dead_letters(sqs, [letter(str(n)) for n in range(90)] + [letter("odd", "Timeout")])
    you.sign_in("operate", f"queues/{dead.name}")
    you.see("91 messages in 2 groups")
    row(you, "Timeout").get_by_role("button", name="Redrive group").press("Enter")
    you.see("Redrive: finished")
    you.tab_to("button", "Done")
    you.see("90 messages in 1 group")
    assert "Failures by cause" in you.page.evaluate("document.activeElement.closest('.card').textContent")

    you.page.get_by_label("Rate").select_option("1 per second")
    you.click("Redrive", "Redrive 90 messages")
    you.see(r"Rate1 per second.*running[1-9]\d* messages? redriven")
    you.page.keyboard.press("Escape")
    you.see(r"The redrive in \w+ has stopped after")
    done = int(re.search(r"after at least (\d+)", you.page.get_by_role("alert").inner_text())[1])
    wait_for(lambda: (len(held(cluster, queue.name)), len(held(cluster, dead.name))) == (1 + done, 90 - done), 60)
    you.click("Dismiss", "Redrive", f"Redrive {90 - done} messages")
    you.see("running[1-9]")
    you.go("queues")
    you.see("has stopped after")


def test_queues_that_share_a_dead_letter_queue_show_their_own(you, sqs):
    failing, dead = dead_letters(sqs, [letter(str(n)) for n in range(7)])
    other = Queue(sqs, name=f"{failing.name}-other", RedrivePolicy=dead.takes_dead_letters())
    you.sign_in("look")
    you.find("searchbox", "Find a queue").fill(failing.name)
    you.see(rf"{failing.name}\D+7 dead letters.*{other.name}Available(?!\d+ dead)", you.find("table", "Queues"))


def test_a_message_is_found_as_people_write_it_and_tells_where_it_came_from(you, sqs):
    queue, other = Queue(sqs), Queue(sqs)
    identity = queue.send(r'{"order":4711,"name":"M\u00fcller"}')
    queue.send('{"order":4712,"name":"Miller"}')
    you.sign_in("operate", f"queues/{queue.name}")
    searches = [{"Body contains": text} for text in ('"order": 4711', "Müller", "müller ")]
    for fields in [{"Id": f"{identity.upper()} "}, *searches]:
        with you.page.expect_response(lambda answer: "/admin/messages?" in answer.url):
            you.fill({"Id": "", **fields}, "Search")
        you.see("4711.*Page 1: 1 message,")
    you.click("Move")
    you.fill({"To queue": other.name}, "Count them")
    you.click("Move 1 message", "Done")
    other.wait_for(1)
    you.go(f"queues/{other.name}")
    you.see(f"{other.name}Standard")
    you.open_message()
    you.see(f"Arrived from {queue.name}")
    you.go("trace")
    you.fill({"Id or text": '"order": 4711', "Queue": queue.name}, "Trace")
    you.see("Found 1 message")


def test_a_move_shows_its_refusal_and_asks_for_consent(you, sqs):
    queue, other = Queue(sqs, AllowedRegions=HOME, ShadowFactor=0), Queue(sqs)
    queue.send("diagnosis")
    you.sign_in("operate", f"queues/{queue.name}")
    you.click("Move")
    you.fill({"To queue": other.name}, "Count them")
    you.see("outside its AllowedRegions")
    you.click("Count again without regions", "Move 1 message", "Done")
    other.wait_for(1)
    you.go("regions")
    sqs.delete_queue(QueueUrl=queue.url)  # It would outlive the loss of two regions, which a later test counts.


def test_buttons_name_the_role_that_they_need(you, sqs):
    you.sign_in("read", f"queues/{Queue(sqs).name}")
    for button, role in {"Send message": "operate", "Delete queue": "administer"}.items():
        you.find("button", button).press("Enter")
        you.see(f"This needs the role {role}. You have the role read")
    assert you.page.locator("dialog").count() == 0
    you.examine("role-read")


def test_a_drain_says_what_it_leaves_out_and_what_cannot_leave(you, cluster, sqs):
    def create(client, number):
        return client.call("CreateQueue", {"QueueName": f"moving-{number}"})

    for_each(cluster.endpoints[THIRD], range(55), create)
    Queue(sqs, name="resident", ShadowFactor=0, AllowedRegions=THIRD)
    you.sign_in("operate", "regions")
    you.click(f"Drain: {THIRD}", "Drain")
    you.see("resident cannot leave: there is no shadow to promote")
    you.see(r"the newest 50 of \d\d")
    you.examine("stuck-drain")
    you.click(f"End drain: {THIRD}", "End drain")
    you.see("Nothing is being drained")


def test_failures_that_nobody_watched_are_shown_and_do_not_fade(you, cluster):
    def registered():
        return {row["name"] for row in cluster.client(f"manager-{HOME}").get("/admin/status")["managers"]}

    Clients(cluster, OTHER).sns.create_topic(Name="news")
    for_each(cluster.endpoints[THIRD], range(6), lambda client, number: client.create_queue(f"north-{number}"))
    cluster.admin.promote("north-0", HOME)
    cluster.kill(f"manager-{THIRD}")
    wait_for(lambda: f"manager-{THIRD}" not in registered(), 120)
    you.sign_in("look", "regions")
    you.see("Degraded.*0/1 managers", you.find("region", THIRD))
    you.see(f"manager-{THIRD} went down")
    you.see(f"moved to {HOME}")

    cluster.kill(f"node-{THIRD}", f"node-{OTHER}")
    you.go("queues")
    count = cluster.client(f"manager-{HOME}").get("/admin/regions")["queue_count"]
    you.see(f"{count} queues and 1 topic unavailable.*{THIRD} is unreachable.*In trouble{count}")
    you.see(r"Unavailable: .* and \d+ more")
    you.examine("two-regions-down")
