"""Each kind of task. A task that runs adds a line to the journal (tests/integration/contrib/conftest.py)."""

import os

import django
from celery import Celery
from django.apps import apps
from django.db import transaction
from django.http import HttpResponse
from django.tasks import task
from django.urls import path
from kombu import Exchange, Queue

import shadowq
from tests.integration.contrib.apps.journal import note

if not apps.apps_ready:
    django.setup()

app = shadowq.Worker()
jobs = app.queue("jobs")
celery = Celery(broker=os.environ["BROKER"], backend=os.environ["BROKER"])
celery.conf.update(worker_pool_start_method=os.environ.get("START_METHOD", "fork"), worker_proc_alive_timeout=120)
celery.conf.task_queues = [
    Queue("celery"),
    Queue("mail", Exchange("post"), "letters"),
    Queue("feeds", Exchange("news", "topic"), "feed.#"),
]


@jobs.task()
def charge(text: str, then: str = "") -> str:
    note(text)
    if then:
        with transaction.atomic():
            charge.submit(then)
    return text


@task()
def receipt(text):
    note(text)
    return text


@celery.task
def echo(*values):
    return values[0]


@celery.task(bind=True)
def stubborn(self, text):
    with transaction.atomic():
        echo.apply_async(["rolled back"], queue="unserved")
        if not self.request.retries:
            raise self.retry(countdown=0)
        raise self.replace(echo.s(text))


@celery.task(bind=True)
def hesitant(self):
    with transaction.atomic():
        if not self.request.retries:
            raise self.retry(countdown=0)
    return self.request.retries


@celery.task
def manual(value):
    transaction.set_autocommit(False, "orders")
    return value


@celery.task(bind=True)
def recruit(self):
    self.add_to_chord(echo.s("recruited"))
    return "recruiter"


def check_out(request, text):
    charge.submit(text)
    if text == "fails":
        raise LookupError(text)
    return HttpResponse()


urlpatterns = [path("<text>", check_out)]
