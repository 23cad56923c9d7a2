"""The checks of tasks, copies, schedules and dead letters that need the cluster: its queues and permissions.

Invariant: nobody can make a queue send what they could not send themselves, or pass on what they could not receive.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from distribution_manager.access.principals import Principal
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.keeper_queues import is_keeper
from distribution_manager.core.queue_config.queue_attributes import redrive_policy
from distribution_manager.core.queue_config.regions import why_leaves_regions
from distribution_manager.core.queue_config.schedule_attributes import SCHEDULE_PREFIX
from distribution_manager.core.queue_config.task_attributes import COPY_TO, is_task_attribute
from distribution_manager.service.errors import InvalidAttributeError, drop_tracebacks
from distribution_manager.service.queue_lookup import QueueFinder
from distribution_manager.service.task_attribute_validation import check_combination, invalid, targets_of
from shadowq.protocol.commands import Content
from shadowq.protocol.dead_letter_queues import dead_letter_queue_name
from shadowq.protocol.errors import InvalidMessageError
from shadowq.protocol.option_validation import Errors, check_dependencies, invalid_option, with_options
from shadowq.protocol.task_options import KEEP_ORIGINALS

Asker = tuple[Principal, Mapping[str, str]]
"""Who asks, and the conditions of the request: see ``AccessControl.check``."""


class TaskChecks:
    """The checks that get an asker raise AccessDeniedError."""

    def __init__(self, queues: QueueFinder) -> None:
        self._queues = queues

    async def messages(
        self, queue: QueueMetadata, messages: list[Content], errors: Errors, asker: Asker
    ) -> list[Content]:
        """Returns the messages of one send with their options, and adds to their ``errors``."""
        checked = list(messages)
        for place, content in enumerate(messages):
            if errors[place] is None:
                try:
                    checked[place] = await self._message(queue, content, asker)
                except InvalidMessageError as error:
                    drop_tracebacks(error)
                    errors[place] = error
        check_dependencies(checked, errors, fifo=queue.fifo)
        return checked

    async def _message(self, queue: QueueMetadata, content: Content, asker: Asker) -> Content:
        content = with_options(content, queue.attributes, self._queues.unix_ms, fifo=queue.fifo)
        if content.task is not None and content.task.reply_to:
            if not (reply := await self._open(content.task.reply_to, "SendMessage", asker)):
                raise invalid_option(content, "reply-to", "Must be the name, URL or ARN of a queue that exists.")
            if reason := why_stranded(reply) or why_leaves_regions(queue, reply):
                raise invalid_option(content, "reply-to", reason)
            content = replace(content, task=replace(content.task, reply_owner=reply.creator or asker[0].arn))
        return content

    async def attributes(
        self, queue_name: str, before: Mapping[str, str], changes: Mapping[str, str | None], asker: Asker | None
    ) -> None:
        """``asker`` None: the process itself. Raises InvalidAttributeError."""
        if redrive := redrive_policy(changes.get("RedrivePolicy") or ""):
            refuse_keeper("RedrivePolicy", redrive[0])
            stored = redrive_policy(before.get("RedrivePolicy", "")) or ("", 0)
            is_own = redrive[0] in (stored[0], dead_letter_queue_name(queue_name))  # A worker need not be a sender.
            await self._open(redrive[0], "SendMessage", asker, inherits=not is_own)
        if changes:
            self.combination(queue_name, {name: value for name, value in {**before, **changes}.items() if value})
        for name, value in changes.items():
            if not value or not is_task_attribute(name):
                continue
            if name == COPY_TO or name.startswith(SCHEDULE_PREFIX):
                await self._open(queue_name, "ReceiveMessage" if name == COPY_TO else "SendMessage", asker)
            for target in targets_of(name, value):
                refuse_keeper(name, target)
                if not await self._open(target, "SendMessage", asker):
                    raise invalid(name, value, f"There is no queue {target}.")

    def combination(self, queue_name: str, attributes: Mapping[str, str]) -> None:
        """Raise InvalidAttributeError if task attributes conflict. Pass all attributes that the queue will have."""
        if any(map(is_task_attribute, attributes)):
            check_combination(queue_name, attributes, self._queues.unix_ms)

    async def _open(
        self, name: str, action: str, asker: Asker | None, *, inherits: bool = True
    ) -> QueueMetadata | None:
        """Returns the queue, if it exists."""
        queue = await self._queues.find_queue(name)
        if asker is not None:
            self._queues.access.check(asker[0], action, name, queue, asker[1], inherits=inherits)
        return queue


def refuse_keeper(parameter: str, target: str) -> None:
    """No client could read what is sent there, and the queue is deleted after its source."""
    if is_keeper(target):
        raise InvalidAttributeError(parameter, f"Queue {target} is only for undeliverable messages. Name another one.")


def why_stranded(target: QueueMetadata | None) -> str:
    """Return why messages from another queue or a topic would stay where nobody consumes them, or ""."""
    if target is None or target.attributes.get(KEEP_ORIGINALS) != "false":
        return ""
    return f"Queue {target.name} has {KEEP_ORIGINALS}=false, and passes on only direct sends. Name its subscribers."
