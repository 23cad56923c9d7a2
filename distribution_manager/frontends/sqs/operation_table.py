"""The table of SQS's 23 operations: the type of each request, and the function that executes it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import msgspec

from distribution_manager.access.policy import BATCHES
from distribution_manager.core.cluster.records import QueueMetadata
from distribution_manager.frontends.sqs import (
    delete_and_visibility,
    message_move_tasks,
    models,
    queues,
    receives,
    sends,
    tags_and_permissions,
)
from distribution_manager.frontends.sqs.bundles import Bundling
from distribution_manager.frontends.sqs.call import Call
from distribution_manager.later import Later

Run = Callable[[Call, Any], Awaitable[models.ApiResult | None]]


class ApiOperation(NamedTuple):
    """``action``: the permission that it needs. ``run``: returns None if the operation has no result.

    ``decode``: reads a JSON body. ``bundling``: None if each call goes alone.
    """

    name: str
    action: str
    request: type[models.ApiRequest]
    run: Run
    decode: Callable[[bytes], models.ApiRequest]
    bundling: Bundling | None


def _on_queue(run: Callable[[Call, QueueMetadata, Any], Later[Any]]) -> Run:
    """For the operations on messages. They need a task only if their queue has to be looked up in etcd."""

    async def look_up_and_run(call: Call, request: Any) -> Any:
        return await run(call, await call.queue(request.queue_url), request)

    def begin(call: Call, request: Any) -> Awaitable[Any]:
        queue = call.known_queue(request.queue_url)
        return look_up_and_run(call, request) if queue is None else run(call, queue, request)

    return begin


_TABLE: dict[type[models.ApiRequest], list[tuple[str, Run]]] = {
    models.AddPermissionRequest: [("AddPermission", tags_and_permissions.add_permission)],
    models.CancelMessageMoveTaskRequest: [("CancelMessageMoveTask", message_move_tasks.cancel_message_move_task)],
    models.ChangeMessageVisibilityBatchRequest: [
        ("ChangeMessageVisibilityBatch", _on_queue(delete_and_visibility.change_message_visibility_batch))
    ],
    models.ChangeMessageVisibilityRequest: [
        ("ChangeMessageVisibility", _on_queue(delete_and_visibility.change_message_visibility))
    ],
    models.CreateQueueRequest: [("CreateQueue", queues.create_queue)],
    models.DeleteMessageBatchRequest: [("DeleteMessageBatch", _on_queue(delete_and_visibility.delete_message_batch))],
    models.DeleteMessageRequest: [("DeleteMessage", _on_queue(delete_and_visibility.delete_message))],
    models.GetQueueAttributesRequest: [("GetQueueAttributes", queues.get_queue_attributes)],
    models.GetQueueUrlRequest: [("GetQueueUrl", queues.get_queue_url)],
    models.ListDeadLetterSourceQueuesRequest: [("ListDeadLetterSourceQueues", queues.list_dead_letter_source_queues)],
    models.ListMessageMoveTasksRequest: [("ListMessageMoveTasks", message_move_tasks.list_message_move_tasks)],
    models.ListQueuesRequest: [("ListQueues", queues.list_queues)],
    models.QueueRequest: [
        ("DeleteQueue", queues.delete_queue),
        ("ListQueueTags", tags_and_permissions.list_queue_tags),
        ("PurgeQueue", delete_and_visibility.purge_queue),
    ],
    models.ReceiveMessageRequest: [("ReceiveMessage", _on_queue(receives.receive_message))],
    models.RemovePermissionRequest: [("RemovePermission", tags_and_permissions.remove_permission)],
    models.SendMessageBatchRequest: [("SendMessageBatch", _on_queue(sends.send_message_batch))],
    models.SendMessageRequest: [("SendMessage", _on_queue(sends.send_message))],
    models.SetQueueAttributesRequest: [("SetQueueAttributes", queues.set_queue_attributes)],
    models.StartMessageMoveTaskRequest: [("StartMessageMoveTask", message_move_tasks.start_message_move_task)],
    models.TagQueueRequest: [("TagQueue", tags_and_permissions.tag_queue)],
    models.UntagQueueRequest: [("UntagQueue", tags_and_permissions.untag_queue)],
}

_BUNDLINGS = {
    "SendMessage": sends.SENDS,
    "ReceiveMessage": receives.RECEIVES,
    "DeleteMessage": delete_and_visibility.DELETES,
}

OPERATIONS: dict[str, ApiOperation] = {
    name: ApiOperation(
        name, BATCHES.get(name, name), request, run, msgspec.json.Decoder(request).decode, _BUNDLINGS.get(name)
    )
    for request, runs in _TABLE.items()
    for name, run in runs
}
"""By name."""

WITHOUT_RESULT = frozenset(
    {
        "AddPermission",
        "ChangeMessageVisibility",
        "DeleteMessage",
        "DeleteQueue",
        "PurgeQueue",
        "RemovePermission",
        "SetQueueAttributes",
        "TagQueue",
        "UntagQueue",
    }
)
