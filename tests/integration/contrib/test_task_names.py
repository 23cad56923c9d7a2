"""Operators see the names of the tasks that Celery and Django have sent."""

from __future__ import annotations

from celery import Celery

from distribution_manager.service.causes import cause_of
from shadowq_dev.testing import ShadowQ
from tests.integration.contrib.test_celery import client
from tests.integration.contrib.test_django import options, tasks
from tests.unit.distribution_manager.service.test_causes import dead


def names(dev: ShadowQ, queue: str) -> list[str]:
    return [cause_of(dead(body=message["Body"])).function for message in dev.messages(queue)]


def test_celery(dev: ShadowQ, url: str) -> None:
    with client(url) as app:
        app.send_task("shop.charge", [float("nan")], {"task": "other"})
    assert names(dev, "celery") == ["shop.charge"]


def test_celery_with_its_own_sqs_transport(dev: ShadowQ) -> None:
    broker = dev.url.replace("http://", "sqs://key:secret@")
    with Celery(broker=broker, set_as_current=False) as app, app.connection_for_write() as connection:
        app.send_task("shop.charge", connection=connection)
    assert names(dev, "celery") == ["shop.charge"]


def test_django(dev: ShadowQ, url: str) -> None:
    with options(URL=url):
        tasks.add.enqueue({"path": "other"}, float("nan"))
    assert names(dev, "default") == ["tests.integration.contrib.apps.django_app.add"]
