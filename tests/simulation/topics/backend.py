"""Publishes as service/publishing.py does, and changes subscriptions as ``QueueService.edit_record`` does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import astuple

from distribution_manager.core.etcd.records import QueueMetadata, meta_key
from distribution_manager.core.metadata import queue_transactions
from distribution_manager.core.queue_config.queue_attributes import configure_commands, decode_queue
from distribution_manager.core.queue_config.topic_attributes import subscriptions_of
from distribution_manager.service.publishing import CHOICES_MAX
from shadowq.protocol.commands import Command, Content, Heading, Outdated, Publish, Published, Recipient, Send, Summary
from shadowq.protocol.topics import TOPIC_PREFIX, is_topic
from tests.simulation.backend import Answer, Backend
from tests.simulation.history import Op
from tests.simulation.shards.backend import ShardsBackend
from tests.simulation.topics.queues import matches


class TopicsBackend(ShardsBackend):
    def _submit(self, queue: QueueMetadata, op: Op, command: Command, wait_ms: int, answer: Answer) -> None:
        if is_topic(queue.name) and isinstance(command, Send):
            self._publish(queue, op, command, answer, CHOICES_MAX)
        elif queue.shards > 1:
            super()._submit(queue, op, command, wait_ms, answer)
        else:
            Backend._submit(self, queue, op, command, wait_ms, answer)

    def _publish(self, topic: QueueMetadata, op: Op, send: Send, answer: Answer, choices: int) -> None:
        """The manager remembers no record from an answer, so it is outdated more often than in production."""

        def answered(status: str, value: Any) -> None:
            if status != "ok" or not isinstance(value[2], Outdated):
                answer(status, value)
            elif choices > 1:
                self._publish(decode_queue(meta_key(topic.queue_id), value[2].record), op, send, answer, choices - 1)
            else:
                answer("unknown", None)

        messages = [_addressed(topic, content) for content in send.messages]
        self._submit_to_home(
            topic, op, Publish(messages, topic.version, calls=send.calls, attempt=send.attempt), answered
        )

    def _submit_to_home(self, topic: QueueMetadata, op: Op, command: Command, answer: Answer) -> None:
        Backend._submit(self, topic, op, command, 0, answer)

    def edit(self, name: str, op: Op, edit: Callable[[QueueMetadata], QueueMetadata], answer: Answer) -> None:
        """Answers with the record that is in force."""

        def write(topic: QueueMetadata, home: Summary) -> None:
            now_ms, logged = self.process.now().clock_ms, home.settings_version
            self.process.run(
                lambda: queue_transactions.edit_queue(topic.queue_id, edit, now_ms, logged),
                lambda status, after: written(status, after, logged),
            )

        def written(status: str, after: Any, logged: int) -> None:
            if status == "ok" and after.version > logged:
                command = configure_commands(after)[after.home]
                self._submit_to_home(after, op, command, lambda status, _: answer(status, after))
            else:
                answer(status, after)

        self._find(name, answer, lambda topic: self._summarize(topic, answer, lambda home: write(topic, home)))


def _addressed(topic: QueueMetadata, content: Content) -> Published:
    chosen = (one for one in subscriptions_of(topic.attributes) if matches(one, content.body))
    recipients = tuple(Recipient(one.queue, "" if one.raw else one.id, one.fallback) for one in chosen)
    heading = Heading(f"arn:aws:sns:us-east-1:000000000000:{topic.name.removeprefix(TOPIC_PREFIX)}")
    return Published(*astuple(content), recipients=recipients, heading=heading)
