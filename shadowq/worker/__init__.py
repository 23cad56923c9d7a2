"""The worker library. run_and_shutdown.py runs tasks, work_stream.py gets and reports them, client.py submits."""

from shadowq.client.backoff import Backoff
from shadowq.worker.blocking import BlockingClient
from shadowq.worker.calls import Call, asubmit_many, submit_many
from shadowq.worker.channels import ClientError
from shadowq.worker.client import Client, Counts, Failure, NewTask, Status, redrive_policy
from shadowq.worker.conversions import ConversionWarning
from shadowq.worker.current import current_task
from shadowq.worker.functions import Function, Queue
from shadowq.worker.jobs import Job, TaskFailed, results
from shadowq.worker.run_and_shutdown import Next
from shadowq.worker.task import Fail, ResultUnavailable, Retry, Snooze, Task
from shadowq.worker.tokens import watch_token
from shadowq.worker.worker import Worker

__all__ = [
    "Backoff",
    "BlockingClient",
    "Call",
    "Client",
    "ClientError",
    "ConversionWarning",
    "Counts",
    "Fail",
    "Failure",
    "Function",
    "Job",
    "NewTask",
    "Next",
    "Queue",
    "ResultUnavailable",
    "Retry",
    "Snooze",
    "Status",
    "Task",
    "TaskFailed",
    "Worker",
    "asubmit_many",
    "current_task",
    "redrive_policy",
    "results",
    "submit_many",
    "watch_token",
]
