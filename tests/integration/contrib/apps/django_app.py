"""Django tasks that know nothing of ShadowQ."""

import os
import secrets
import time

import django

from tests.integration.contrib.apps import journal

if django.VERSION < (6,):
    from django_tasks import task
else:
    from django.tasks import task


@task
def add(x, y):
    return x + y


@task(queue_name="mail.out")
async def length(text):
    return len(text)


@task
def noise(size, fail=False):
    if fail:
        raise KeyError(secrets.token_hex(size))
    return secrets.token_hex(size)


@task
def trace_id():
    from opentelemetry import trace

    return trace.get_current_span().get_span_context().trace_id


@task
def note(text):
    journal.note(text)


@task(takes_context=True)
def hold(context, name):
    journal.note(name)
    journal.wait_for_file(name)
    return context.attempt


@task
def crash():
    os._exit(9)


@task
def pause(seconds, then_crash=False):
    time.sleep(seconds)
    if then_crash:
        os._exit(9)
