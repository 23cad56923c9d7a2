"""``submit`` and ``result`` in real web servers, and in processes that gevent has patched."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection

import pytest

from shadowq import BlockingClient
from tests.deployment.conftest import make_certificate
from tests.integration.workers.guarded import ADMIN, guarded_cluster
from tests.integration.workers.web_app import app
from tests.waiting import wait_for

WAIT_S = 60
GUNICORN = (
    "gunicorn tests.integration.workers.web_app:wsgi --bind fd://{} "
    "-c python:tests.integration.workers.gunicorn_settings"
)
UVICORN = "uvicorn tests.integration.workers.web_app:asgi --lifespan off --fd {}"
PATCH = "from gevent import monkey; monkey.patch_all()\n"


@contextlib.contextmanager
def serving(command):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        arguments = [sys.executable, "-m", *command.format(listener.fileno()).split()]
        with subprocess.Popen(arguments, pass_fds=[listener.fileno()], start_new_session=True) as server:
            try:
                yield listener.getsockname()[1]
            finally:
                os.killpg(server.pid, signal.SIGKILL)


def get(port, number):
    with contextlib.closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", f"/{number}")
        return int(connection.getresponse().read())


def run(code):
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize(
    ("command", "variables", "at_once"),
    [
        (f"{GUNICORN} -k sync", [], 1),
        (f"{GUNICORN} -k sync --workers 2 --preload", ["SUBMIT_ON_IMPORT"], 1),
        (f"{GUNICORN} -k gthread --threads 6", [], 6),
        (f"{GUNICORN} -k gthread --threads 6 --preload", ["SUBMIT_ON_IMPORT"], 6),
        (f"{GUNICORN} -k gevent", [], 30),
        (f"{GUNICORN} -k gevent --preload", [], 30),
        (f"{GUNICORN} -k gevent --preload", ["SUBMIT_ON_IMPORT"], 30),
        (f"{GUNICORN} -k gevent --preload", ["SUBMIT_ON_IMPORT", "PATCH_FIRST"], 30),
        (UVICORN, [], 30),
    ],
)
@pytest.mark.slow
def test_requests_wait_for_their_results_side_by_side(shadowq, monkeypatch, command, variables, at_once):
    """No task runs until all are stored, so a request that blocked the others would wait in vain."""
    for name in variables:
        monkeypatch.setenv(name, "1")
    assert asyncio.run(app.drain()) == []
    stored = at_once + ("SUBMIT_ON_IMPORT" in variables)
    with ThreadPoolExecutor(at_once) as pool, serving(command) as port:
        answers = [pool.submit(get, port, number) for number in range(at_once)]
        wait_for(lambda: BlockingClient().counts("web").waiting == stored, WAIT_S, "all tasks are stored")
        assert asyncio.run(app.drain()) == []
        assert [answer.result() for answer in answers] == [2 * number for number in range(at_once)]


GREENLETS = """
import asyncio, gevent, os, signal
from shadowq.worker import background_loop

def raised(call, *arguments):
    try:
        call(*arguments)
    except BaseException as error:
        return type(error).__name__

many = [gevent.spawn(double.submit, number) for number in range(400)]  # more than fit into the delegate's socket
assert len({one.get().id for one in many}) == 400
job = many[0].get()
print(raised(job.result, 0), raised(job.result, 0.05), raised(gevent.with_timeout, 0.05, job.result))
print(gevent.get_hub().threadpool.apply(job.status).state, asyncio.run(job.astatus()).state)

(delegate,) = background_loop._generations[-1]._processes
delegate.send_signal(signal.SIGSTOP)
print(raised(job.result, 0.05))
waiting = gevent.spawn(raised, job.result)
gevent.idle()
delegate.kill()
delegate.wait()
print(waiting.get(), job.status().state, raised(asyncio.run, app.drain()))
"""
IMPORT = "from tests.integration.workers.web_app import app, double\n"
GEVENTS_FORK_FAULT = """import sys
sys.unraisablehook = lambda it: "_set_done()" in str(it.exc_value) or sys.__unraisablehook__(it)
"""
"""In a forked child, gevent's own hook fails on each thread that was started before the patches."""
LATE_PATCH = (
    GEVENTS_FORK_FAULT
    + "double.submit(0)\nimport warnings; warnings.filterwarnings('ignore', 'Monkey-patching ssl')\n"
    + PATCH
)


@pytest.mark.parametrize("start", [PATCH + IMPORT, IMPORT + LATE_PATCH], ids=["patched-first", "patched-last"])
@pytest.mark.slow
def test_greenlets_their_timeouts_and_a_delegate_that_dies(shadowq, start):
    assert run(start + GREENLETS).splitlines() == [
        "TimeoutError TimeoutError Timeout",
        "waiting waiting",
        "TimeoutError",
        "ClientError waiting ConfigError",
    ]


def test_the_worker_command_refuses_gevent(shadowq, monkeypatch):
    monkeypatch.setenv("PATCH_FIRST", "1")
    command = [sys.executable, "-m", "shadowq.worker", "tests.integration.workers.web_app:app"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 1
    assert "shadowq: gevent: a worker cannot run in a monkey-patched process" in done.stderr


def test_gevent_with_tls_and_an_access_key(tmp_path, monkeypatch):
    make_certificate(tmp_path, "IP:127.0.0.1")
    with guarded_cluster(tmp_path, f"--tls-cert={tmp_path}/tls.crt", f"--tls-key={tmp_path}/tls.key") as cluster:
        monkeypatch.setenv("SHADOWQ_GRPC", cluster.addresses("grpc")["one"])
        monkeypatch.setenv("SHADOWQ_CA_FILE", str(tmp_path / "ca.crt"))
        code = f"""
import shadowq
print(double.using(client=shadowq.BlockingClient(key={ADMIN})).submit(1).status().state)
try:
    double.using(client=shadowq.BlockingClient(key=("admin", "y" * 40))).submit(1)
except shadowq.ClientError as error:
    print(error.code)
"""
        assert run(PATCH + IMPORT + code).split() == ["waiting", "UNAUTHENTICATED"]
