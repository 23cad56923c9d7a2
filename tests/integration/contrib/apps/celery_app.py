"""A Celery application that knows nothing of ShadowQ. Its broker is $CELERY_BROKER_URL."""

import json
import os
import signal
import time

from celery import Celery, signals
from celery.exceptions import Ignore, Reject, WorkerShutdown
from celery.worker import state
from kombu.asynchronous import get_event_loop
from opentelemetry import trace
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.sdk.trace import TracerProvider

from tests.integration.contrib.apps import journal

app = Celery()
app.conf.update({"task_acks_late": True, "result_backend": "rpc://"} | json.loads(os.environ.get("SETTINGS", "{}")))
if app.conf.get("traced"):
    CeleryInstrumentor().instrument(tracer_provider=TracerProvider())


@signals.task_received.connect
def stop_at_once(request, **_):
    """The worker stops when it has written the task "last" to a process, and before it has read the answer."""
    if request.id == "last":
        hub = get_event_loop()

        def look():
            if request._apply_result()._write_to:
                raise WorkerShutdown(0)

        hub.on_tick.add(look)


@app.task(name="trace_id")
def trace_id():
    return trace.get_current_span().get_span_context().trace_id


@app.task(name="add")
def add(x, y):
    return x + y


@app.task(name="note", ignore_result=True)
def note(text):
    journal.note(text)


@app.task(name="hold", bind=True)
def hold(self, name):
    journal.note(name)
    journal.wait_for_file(name)
    return self.request.delivery_info["redelivered"]


@app.task(name="repeat")
def repeat(text, times):
    return text * times


@app.task(name="revoked_after")
def revoked_after(seconds):
    state.revoked.purge(time.monotonic() + seconds)
    return list(state.revoked)


@app.task(name="collect")
def collect(results):
    journal.note("collect")
    return results


@app.task(name="release")
def release(before=""):
    """It adds the name of its worker, which stands for a release. That of the name "broken" fails."""
    journal.note("release")
    if os.environ["WORKER"] == "broken" and not os.path.exists(os.path.join(os.environ["JOURNAL"], "mended")):
        raise KeyError("key")
    return before + os.environ["WORKER"]


@app.task(name="later", bind=True)
def later(self, how):
    if how == "retry":
        raise self.retry(countdown=3_600)
    return self.replace(add.s(1, 2).set(countdown=3_600))


@app.task(name="misbehave", bind=True)
def misbehave(self, how):
    """It succeeds once the file "mended" exists."""
    journal.note(how)
    if os.path.exists(os.path.join(os.environ["JOURNAL"], "mended")) or self.request.retries:
        return how
    if how == "retry":
        raise self.retry(countdown=0)
    if how == "sleep":
        time.sleep(60)
    if how == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    raise {"raise": KeyError("key"), "reject": Reject("no"), "requeue": Reject("again", True), "ignore": Ignore()}[how]
