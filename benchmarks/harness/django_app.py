"""The Django project of delivery.py: one task, and a backend named after each region. Importing it sets Django up."""

from __future__ import annotations

import django
from django.conf import settings
from django.core.management import call_command

from benchmarks.harness.network import ADDRESS, REGIONS
from benchmarks.harness.network_cluster import SQS_PORT
from benchmarks.harness.worker_programs import DJANGO_QUEUE, Work

_BACKEND = {"BACKEND": "shadowq.contrib.django.backend.ShadowQBackend", "QUEUES": [DJANGO_QUEUE]}
settings.configure(
    INSTALLED_APPS=["shadowq.contrib.django"],
    TASKS={one: {**_BACKEND, "OPTIONS": {"URL": f"shadowq://{ADDRESS[one]}:{SQS_PORT}"}} for one in REGIONS},
)
django.setup()

from shadowq.contrib.django.framework import base  # noqa: E402 - it reads the settings

_work: list[Work] = []


@base.task(queue_name=DJANGO_QUEUE, backend=REGIONS[0])  # type: ignore[untyped-decorator]
def handle(body: str) -> None:
    _work[0]()


def run_worker(region: str, work: Work) -> None:
    _work.append(work)
    call_command("shadowq_worker", backend=region)
