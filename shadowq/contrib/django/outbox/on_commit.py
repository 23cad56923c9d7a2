"""Keeps the tasks that a project sends "on commit", as the guides of Celery and Django tell it to.

Model: Celery's ``delay_on_commit`` and ``apply_async_on_commit`` join the transaction. Any other callback runs after
the commit, as it must. But its calls take the table too, so that they do not fail while the cluster is down.
"""

import functools
from collections.abc import Callable
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from shadowq.contrib.django.outbox.connections import calling_back, has_outbox, in_transaction, is_shadowq
from shadowq.outbox import using


@functools.cache
def install() -> None:
    BaseDatabaseWrapper.run_and_clear_commit_hooks = _noting(BaseDatabaseWrapper.run_and_clear_commit_hooks)
    if find_spec("celery"):
        task = import_module("celery.contrib.django.task").DjangoTask
        task.delay_on_commit = _joining(task.delay_on_commit, "delay")
        task.apply_async_on_commit = _joining(task.apply_async_on_commit, "apply_async")


def _noting(run_callbacks: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(run_callbacks)
    def run(connection: Any) -> None:
        if connection in calling_back:  # A callback has had a transaction of its own.
            return run_callbacks(connection)
        calling_back.add(connection)
        try:
            return run_callbacks(connection)
        finally:
            calling_back.remove(connection)

    return run


def _joining(postpone: Callable[..., None], method: str) -> Callable[..., None]:
    @functools.wraps(postpone)
    def join(task: Any, /, *args: Any, **kwargs: Any) -> None:
        connection, settings = connections[DEFAULT_DB_ALIAS], task.app.conf
        makes_row = is_shadowq(settings.broker_write_url) and not settings.task_always_eager
        if makes_row and connection in in_transaction() and has_outbox(connection):
            with using(connection):
                getattr(task, method)(*args, **kwargs)
        else:
            postpone(task, *args, **kwargs)

    return join
