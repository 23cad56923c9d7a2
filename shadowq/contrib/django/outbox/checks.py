"""Fails a project whose calls could not join its transactions, although it has installed the outbox."""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any, Final

from django.conf import settings
from django.core.checks import Error
from django.db import connections
from django.utils.module_loading import import_string

from shadowq.contrib.django.outbox.connections import APP, has_outbox, is_shadowq

FITTING_BACKENDS: Final = {"ShadowQBackend", "DatabaseBackend", "ImmediateBackend", "DummyBackend"}
"""DatabaseBackend writes in the transaction. ImmediateBackend and DummyBackend send nothing."""


def check(**_: object) -> list[Any]:
    return [
        Error(problem, f"{remedy} If this is intended, add {APP}.{code} to SILENCED_SYSTEM_CHECKS.", id=f"{APP}.{code}")
        for code, problem, remedy in (*_databases(), *_brokers(), *_backends())
    ]


def _databases() -> Iterator[tuple[str, str, str]]:
    remedy = f"Use PostgreSQL or SQLite, and let the routers' allow_migrate accept the app {APP} outside tenants."
    of_requests = [one for one in connections.all() if one.settings_dict["ATOMIC_REQUESTS"]]
    if not any(map(has_outbox, of_requests or connections.all())):
        yield "E001", f"No database {'with ATOMIC_REQUESTS ' if of_requests else ''}has an outbox.", remedy


def _brokers() -> Iterator[tuple[str, str, str]]:
    """Celery makes an app named "default" by itself. A project's own app may not be imported yet."""
    apps = sys.modules["celery._state"]._get_active_apps() if "celery._state" in sys.modules else ()
    brokers = [
        (app.conf.broker_write_url or app.conf.broker_transport or "amqp", app.conf.task_always_eager)
        for app in list(apps)
        if app.main != "default" or app.conf.broker_write_url
    ] or [(getattr(settings, "CELERY_BROKER_URL", ""), getattr(settings, "CELERY_TASK_ALWAYS_EAGER", False))]
    for url in (url for url, is_eager in brokers if url and not is_eager and not is_shadowq(url)):
        if (scheme := str(url if isinstance(url, str) else url[0]).partition(":")[0]) != "memory":
            problem = f"Celery's broker {scheme}:// sends a task at once, even if its transaction rolls back."
            yield "E002", problem, "Use the broker shadowq://."


def _backends() -> Iterator[tuple[str, str, str]]:
    for alias, backend in getattr(settings, "TASKS", {}).items():
        with contextlib.suppress(ImportError, KeyError):  # Django reports these.
            if FITTING_BACKENDS.isdisjoint(kind.__name__ for kind in import_string(backend["BACKEND"]).__mro__):
                problem = f"TASKS[{alias!r}] sends a task at once, even if its transaction rolls back."
                yield "E003", problem, "Use shadowq.contrib.django.backend.ShadowQBackend."
