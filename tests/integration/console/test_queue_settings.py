"""What a queue's page shows of its settings, and to whom."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.integration.console.test_in_a_browser import HOSTILE
from tests.integration.console.visitor import Visitor
from tests.integration.tasks.client import Queue

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

YEARLY = {"cron": "30 2 1 7 *", "timeZone": "Asia/Tokyo", "body": '{"pin":"hush"}', "attributes": {"for": "hush too"}}


def test_schedules_subscribers_tags_policy_and_dead_letters(you: Visitor, sqs: Any) -> None:
    dead, audit, shipping = Queue(sqs), Queue(sqs), Queue(sqs)
    queue = Queue(
        sqs,
        RedrivePolicy=dead.takes_dead_letters(),
        CopyTo={audit.name: {}, shipping.name: {"event": ["paid", HOSTILE]}},
        PausedSchedules="resting",
        **{"Schedule.yearly": YEARLY, "Schedule.resting": {"cron": "@daily", "body": "x"}},
    )
    sqs.tag_queue(QueueUrl=queue.url, Tags={"team": "billing", "__proto__": "W" * 256})
    sqs.add_permission(QueueUrl=queue.url, Label="partner", AWSAccountIds=["111122223333"], Actions=["SendMessage"])
    you.sign_in("read", f"queues/{queue.name}")
    you.see(
        r"resting@dailyUTC.PausedChangeyearly30 2 1 7 \*Asia/Tokyo.\d+-06-30 17:30:00 UTC",
        you.find("table", "Schedules"),
    )
    you.see(f"{audit.name}All messages", you.find("table", "Subscribers"))
    you.see(f'{shipping.name}event is "paid" or "<img', you.find("table", "Subscribers"))
    you.see("__proto__.*W{256}Changeteambilling", you.find("table", "Tags"))
    assert you.page.locator("pre").text_content() == json.dumps(json.loads(queue.get("Policy")), indent=2)
    assert "Dead-letter queue" not in you.page.content()
    you.page.locator("pre").scroll_into_view_if_needed()
    you.examine("settings")
    you.click("yearly")
    you.see(r'"pin": "hush"\s*}Attributesforhush too')
    you.examine("schedule")
    you.page.keyboard.press("Escape")
    you.find("link", dead.name).click()
    you.see(f"Dead-letter queue of {queue.name} · Standard")
    assert you.find("table", "Schedules").count() == 0
    for _ in range(11):
        Queue(sqs, RedrivePolicy=dead.takes_dead_letters())
    you.see("and 2 more")
    you.examine("dead-letter-queue")


def test_the_role_look_gets_no_message_of_a_schedule(you: Visitor, sqs: Any) -> None:
    queue = Queue(sqs, **{"Schedule.yearly": YEARLY})
    with you.page.expect_response(lambda answer: "queue-settings" in answer.url and answer.ok) as asked:
        you.sign_in("look", f"queues/{queue.name}")
    you.see("yearly", you.find("table", "Schedules"))
    assert you.find("button", "yearly").count() == 0
    for more, status in {"": 200, "&bodies=1": 403, "&bodies=true": 200, "&bodies=0&bodies=1": 200, "x": 404}.items():
        answer = you.page.request.get(asked.value.url + more, headers=asked.value.request.headers)
        assert (answer.status, "hush" in answer.text()) == (status, False)


def test_json_is_indented_and_otherwise_unchanged(you: Visitor, sqs: Any) -> None:
    exact = r'{"id":12345678901234567890,"id":[1.10,{}],"a\"{,":"\u00e9 :\\"}'
    shown = '{\n  "id": 12345678901234567890,\n  "id": [\n    1.10,\n    {}\n  ],\n  "a\\"{,": "\\u00e9 :\\\\"\n}'
    large, deep = ["\n " * 300_000], "[ " * 50_000 + "]" * 50_000
    you.sign_in("read")
    for body, wanted in {
        exact: shown,
        json.dumps(large): json.dumps(large, indent=2),
        deep: deep,
        "{a,": "{a,",
    }.items():
        queue = Queue(sqs)
        sqs.send_message(QueueUrl=queue.url, MessageBody=body)
        you.go(f"queues/{queue.name}")
        you.see(f"{queue.name}Standard")
        you.open_message()
        assert you.page.locator("pre").text_content() == wanted
        if wanted != body:
            you.click("Raw")
            assert you.page.locator("pre").text_content() == body
        you.page.keyboard.press("Escape")
