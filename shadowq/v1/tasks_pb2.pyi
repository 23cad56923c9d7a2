from google.protobuf import duration_pb2 as _duration_pb2
from google.protobuf import timestamp_pb2 as _timestamp_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class CreateQueueRequest(_message.Message):
    __slots__ = ("queue", "attributes")
    class AttributesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    queue: str
    attributes: _containers.ScalarMap[str, str]
    def __init__(self, queue: _Optional[str] = ..., attributes: _Optional[_Mapping[str, str]] = ...) -> None: ...

class CreateQueueResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetQueueAttributesRequest(_message.Message):
    __slots__ = ("queue",)
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    def __init__(self, queue: _Optional[str] = ...) -> None: ...

class QueueAttributes(_message.Message):
    __slots__ = ("attributes",)
    class AttributesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    attributes: _containers.ScalarMap[str, str]
    def __init__(self, attributes: _Optional[_Mapping[str, str]] = ...) -> None: ...

class SetQueueAttributesRequest(_message.Message):
    __slots__ = ("queue", "attributes")
    class AttributesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ATTRIBUTES_FIELD_NUMBER: _ClassVar[int]
    queue: str
    attributes: _containers.ScalarMap[str, str]
    def __init__(self, queue: _Optional[str] = ..., attributes: _Optional[_Mapping[str, str]] = ...) -> None: ...

class SetQueueAttributesResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetQueueStatusRequest(_message.Message):
    __slots__ = ("queue",)
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    def __init__(self, queue: _Optional[str] = ...) -> None: ...

class QueueStatus(_message.Message):
    __slots__ = ("waiting", "in_flight", "delayed")
    WAITING_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    DELAYED_FIELD_NUMBER: _ClassVar[int]
    waiting: int
    in_flight: int
    delayed: int
    def __init__(self, waiting: _Optional[int] = ..., in_flight: _Optional[int] = ..., delayed: _Optional[int] = ...) -> None: ...

class NewTask(_message.Message):
    __slots__ = ("body", "metadata", "binary_metadata", "group", "priority", "delay", "not_before", "deadline", "name", "after", "unique_key", "reply_to", "estimate", "needs_results")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class BinaryMetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    BODY_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    BINARY_METADATA_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    DELAY_FIELD_NUMBER: _ClassVar[int]
    NOT_BEFORE_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    UNIQUE_KEY_FIELD_NUMBER: _ClassVar[int]
    REPLY_TO_FIELD_NUMBER: _ClassVar[int]
    ESTIMATE_FIELD_NUMBER: _ClassVar[int]
    NEEDS_RESULTS_FIELD_NUMBER: _ClassVar[int]
    body: str
    metadata: _containers.ScalarMap[str, str]
    binary_metadata: _containers.ScalarMap[str, bytes]
    group: str
    priority: int
    delay: _duration_pb2.Duration
    not_before: _timestamp_pb2.Timestamp
    deadline: _timestamp_pb2.Timestamp
    name: str
    after: _containers.RepeatedScalarFieldContainer[str]
    unique_key: str
    reply_to: str
    estimate: _duration_pb2.Duration
    needs_results: bool
    def __init__(self, body: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., binary_metadata: _Optional[_Mapping[str, bytes]] = ..., group: _Optional[str] = ..., priority: _Optional[int] = ..., delay: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., not_before: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., deadline: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., name: _Optional[str] = ..., after: _Optional[_Iterable[str]] = ..., unique_key: _Optional[str] = ..., reply_to: _Optional[str] = ..., estimate: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., needs_results: bool = ...) -> None: ...

class SubmitRequest(_message.Message):
    __slots__ = ("queue", "tasks", "concurrently")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    TASKS_FIELD_NUMBER: _ClassVar[int]
    CONCURRENTLY_FIELD_NUMBER: _ClassVar[int]
    queue: str
    tasks: _containers.RepeatedCompositeFieldContainer[NewTask]
    concurrently: bool
    def __init__(self, queue: _Optional[str] = ..., tasks: _Optional[_Iterable[_Union[NewTask, _Mapping]]] = ..., concurrently: bool = ...) -> None: ...

class SubmitResponse(_message.Message):
    __slots__ = ("ids",)
    IDS_FIELD_NUMBER: _ClassVar[int]
    ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ids: _Optional[_Iterable[str]] = ...) -> None: ...

class CancelRequest(_message.Message):
    __slots__ = ("queue", "task", "group", "running")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    queue: str
    task: str
    group: str
    running: bool
    def __init__(self, queue: _Optional[str] = ..., task: _Optional[str] = ..., group: _Optional[str] = ..., running: bool = ...) -> None: ...

class CancelResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("queue", "tasks", "group")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    TASKS_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    queue: str
    tasks: _containers.RepeatedScalarFieldContainer[str]
    group: str
    def __init__(self, queue: _Optional[str] = ..., tasks: _Optional[_Iterable[str]] = ..., group: _Optional[str] = ...) -> None: ...

class TaskStatus(_message.Message):
    __slots__ = ("task", "id", "state", "reason", "attempts", "progress", "result", "worker", "waits_for", "time", "failures")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNKNOWN: _ClassVar[TaskStatus.State]
        WAITING: _ClassVar[TaskStatus.State]
        DELAYED: _ClassVar[TaskStatus.State]
        IN_FLIGHT: _ClassVar[TaskStatus.State]
        DONE: _ClassVar[TaskStatus.State]
        DEAD_LETTERED: _ClassVar[TaskStatus.State]
        EXPIRED: _ClassVar[TaskStatus.State]
        CANCELLED: _ClassVar[TaskStatus.State]
        DROPPED: _ClassVar[TaskStatus.State]
        MOVED: _ClassVar[TaskStatus.State]
    UNKNOWN: TaskStatus.State
    WAITING: TaskStatus.State
    DELAYED: TaskStatus.State
    IN_FLIGHT: TaskStatus.State
    DONE: TaskStatus.State
    DEAD_LETTERED: TaskStatus.State
    EXPIRED: TaskStatus.State
    CANCELLED: TaskStatus.State
    DROPPED: TaskStatus.State
    MOVED: TaskStatus.State
    TASK_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    TIME_FIELD_NUMBER: _ClassVar[int]
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    task: str
    id: str
    state: TaskStatus.State
    reason: str
    attempts: int
    progress: str
    result: str
    worker: str
    waits_for: _containers.RepeatedScalarFieldContainer[str]
    time: _timestamp_pb2.Timestamp
    failures: _containers.RepeatedCompositeFieldContainer[Failure]
    def __init__(self, task: _Optional[str] = ..., id: _Optional[str] = ..., state: _Optional[_Union[TaskStatus.State, str]] = ..., reason: _Optional[str] = ..., attempts: _Optional[int] = ..., progress: _Optional[str] = ..., result: _Optional[str] = ..., worker: _Optional[str] = ..., waits_for: _Optional[_Iterable[str]] = ..., time: _Optional[_Union[_timestamp_pb2.Timestamp, _Mapping]] = ..., failures: _Optional[_Iterable[_Union[Failure, _Mapping]]] = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("attempt", "error", "traceback")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    TRACEBACK_FIELD_NUMBER: _ClassVar[int]
    attempt: int
    error: str
    traceback: str
    def __init__(self, attempt: _Optional[int] = ..., error: _Optional[str] = ..., traceback: _Optional[str] = ...) -> None: ...

class WorkRequest(_message.Message):
    __slots__ = ("queues", "worker", "heartbeat", "more", "reports", "stop", "recallable", "recalls")
    class QueuesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    RECALLABLE_FIELD_NUMBER: _ClassVar[int]
    RECALLS_FIELD_NUMBER: _ClassVar[int]
    queues: _containers.ScalarMap[str, int]
    worker: str
    heartbeat: _duration_pb2.Duration
    more: int
    reports: _containers.RepeatedCompositeFieldContainer[Report]
    stop: bool
    recallable: bool
    recalls: _containers.RepeatedCompositeFieldContainer[Recall]
    def __init__(self, queues: _Optional[_Mapping[str, int]] = ..., worker: _Optional[str] = ..., heartbeat: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., more: _Optional[int] = ..., reports: _Optional[_Iterable[_Union[Report, _Mapping]]] = ..., stop: bool = ..., recallable: bool = ..., recalls: _Optional[_Iterable[_Union[Recall, _Mapping]]] = ...) -> None: ...

class Recall(_message.Message):
    __slots__ = ("stream", "queues", "asked")
    class QueuesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Unseen
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Unseen, _Mapping]] = ...) -> None: ...
    STREAM_FIELD_NUMBER: _ClassVar[int]
    QUEUES_FIELD_NUMBER: _ClassVar[int]
    ASKED_FIELD_NUMBER: _ClassVar[int]
    stream: str
    queues: _containers.MessageMap[str, Unseen]
    asked: int
    def __init__(self, stream: _Optional[str] = ..., queues: _Optional[_Mapping[str, Unseen]] = ..., asked: _Optional[int] = ...) -> None: ...

class Unseen(_message.Message):
    __slots__ = ("first", "gaps")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    GAPS_FIELD_NUMBER: _ClassVar[int]
    first: int
    gaps: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, first: _Optional[int] = ..., gaps: _Optional[_Iterable[int]] = ...) -> None: ...

class Report(_message.Message):
    __slots__ = ("queue", "receipt", "working", "done", "retry", "failed")
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    WORKING_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    queue: str
    receipt: str
    working: Working
    done: Done
    retry: Retry
    failed: Failed
    def __init__(self, queue: _Optional[str] = ..., receipt: _Optional[str] = ..., working: _Optional[_Union[Working, _Mapping]] = ..., done: _Optional[_Union[Done, _Mapping]] = ..., retry: _Optional[_Union[Retry, _Mapping]] = ..., failed: _Optional[_Union[Failed, _Mapping]] = ...) -> None: ...

class Working(_message.Message):
    __slots__ = ("progress",)
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    progress: str
    def __init__(self, progress: _Optional[str] = ...) -> None: ...

class Done(_message.Message):
    __slots__ = ("result",)
    RESULT_FIELD_NUMBER: _ClassVar[int]
    result: str
    def __init__(self, result: _Optional[str] = ...) -> None: ...

class Retry(_message.Message):
    __slots__ = ("delay", "progress", "unstarted", "failure", "snoozed")
    DELAY_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    UNSTARTED_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    SNOOZED_FIELD_NUMBER: _ClassVar[int]
    delay: _duration_pb2.Duration
    progress: str
    unstarted: bool
    failure: Failure
    snoozed: bool
    def __init__(self, delay: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., progress: _Optional[str] = ..., unstarted: bool = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., snoozed: bool = ...) -> None: ...

class Failed(_message.Message):
    __slots__ = ("reason", "failure", "may_drop")
    REASON_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    MAY_DROP_FIELD_NUMBER: _ClassVar[int]
    reason: str
    failure: Failure
    may_drop: bool
    def __init__(self, reason: _Optional[str] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., may_drop: bool = ...) -> None: ...

class WorkResponse(_message.Message):
    __slots__ = ("tasks", "answers", "stopped", "stream", "recalled", "changed_queues")
    class ChangedQueuesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bool
        def __init__(self, key: _Optional[str] = ..., value: bool = ...) -> None: ...
    TASKS_FIELD_NUMBER: _ClassVar[int]
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    RECALLED_FIELD_NUMBER: _ClassVar[int]
    CHANGED_QUEUES_FIELD_NUMBER: _ClassVar[int]
    tasks: _containers.RepeatedCompositeFieldContainer[Task]
    answers: _containers.RepeatedCompositeFieldContainer[Answer]
    stopped: bool
    stream: str
    recalled: bool
    changed_queues: _containers.ScalarMap[str, bool]
    def __init__(self, tasks: _Optional[_Iterable[_Union[Task, _Mapping]]] = ..., answers: _Optional[_Iterable[_Union[Answer, _Mapping]]] = ..., stopped: bool = ..., stream: _Optional[str] = ..., recalled: bool = ..., changed_queues: _Optional[_Mapping[str, bool]] = ...) -> None: ...

class Task(_message.Message):
    __slots__ = ("queue", "id", "receipt", "body", "metadata", "binary_metadata", "group", "name", "attempt", "progress", "time_left", "traceparent", "receive", "partial", "lost_attempts", "attempts_max", "offered_s")
    class MetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class BinaryMetadataEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    METADATA_FIELD_NUMBER: _ClassVar[int]
    BINARY_METADATA_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    TIME_LEFT_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    RECEIVE_FIELD_NUMBER: _ClassVar[int]
    PARTIAL_FIELD_NUMBER: _ClassVar[int]
    LOST_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_MAX_FIELD_NUMBER: _ClassVar[int]
    OFFERED_S_FIELD_NUMBER: _ClassVar[int]
    queue: str
    id: str
    receipt: str
    body: str
    metadata: _containers.ScalarMap[str, str]
    binary_metadata: _containers.ScalarMap[str, bytes]
    group: str
    name: str
    attempt: int
    progress: str
    time_left: _duration_pb2.Duration
    traceparent: str
    receive: int
    partial: bool
    lost_attempts: int
    attempts_max: int
    offered_s: int
    def __init__(self, queue: _Optional[str] = ..., id: _Optional[str] = ..., receipt: _Optional[str] = ..., body: _Optional[str] = ..., metadata: _Optional[_Mapping[str, str]] = ..., binary_metadata: _Optional[_Mapping[str, bytes]] = ..., group: _Optional[str] = ..., name: _Optional[str] = ..., attempt: _Optional[int] = ..., progress: _Optional[str] = ..., time_left: _Optional[_Union[_duration_pb2.Duration, _Mapping]] = ..., traceparent: _Optional[str] = ..., receive: _Optional[int] = ..., partial: bool = ..., lost_attempts: _Optional[int] = ..., attempts_max: _Optional[int] = ..., offered_s: _Optional[int] = ...) -> None: ...

class Answer(_message.Message):
    __slots__ = ("receipt", "code", "message")
    RECEIPT_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    receipt: str
    code: int
    message: str
    def __init__(self, receipt: _Optional[str] = ..., code: _Optional[int] = ..., message: _Optional[str] = ...) -> None: ...

class RelayRequest(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...

class RelayResponse(_message.Message):
    __slots__ = ("data",)
    DATA_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    def __init__(self, data: _Optional[bytes] = ...) -> None: ...
