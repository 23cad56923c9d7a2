"""Runs the integration tests of kombu or Celery, unchanged, against a new cluster: ``make test-celery``.

Model: the tests come from the source distribution of the installed version. Celery's keep their results in Redis, and
its tasks write there. ``--on-redis`` makes Redis the broker too, which shows whether a failure is ShadowQ's.
``--results`` runs Celery's tests of canvas and results with ShadowQ as broker and as result backend.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.ports import free_ports

ONE_BY_ONE = "it expects three messages from one drain_events. kombu's version of it for Redis runs instead"
ON_REDIS_TOO = "it has failed here with Redis as the broker, too"
LEFT_OUT: dict[str, dict[str, str]] = {
    "kombu": {
        "kombu_suite.py::test_BasePriority::test_publish_consume": ONE_BY_ONE,
        "kombu_suite.py::test_BasePriority::test_publish_requeue_consume": ONE_BY_ONE,
        "kombu_suite.py::test_BaseFailover::test_failover_switches_to_alternate_url": (
            "it expects Connection.port to change. The transport changes managers without kombu"
        ),
    },
    "celery": {
        "test_backend.py": "it tests the result backend for Azure, and uses no broker",
        "test_inspect.py::test_Inspect::test_scheduled": "it expects the worker to hold a task until its ETA",
        "test_canvas.py::test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": (
            "it publishes a property that is not JSON. Celery expects it to fail on Redis, too"
        ),
        "test_mem_leak_in_exception_handling.py::test_mem_leak_unhandled_exceptions": ON_REDIS_TOO,
        "test_redis_backend.py::test_pubsub_subscribe_churn_while_draining": ON_REDIS_TOO,
        "test_redis_backend.py::test_pubsub_reentrant_cancel_from_finalizer": ON_REDIS_TOO,
        "test_tasks.py::test_tasks::test_revoked_by_headers_complex_canvas": ON_REDIS_TOO,
        "test_tasks.py::test_trace_log_arguments": f"it waits 10 ms for the worker's log, and {ON_REDIS_TOO}",
        "test_worker.py::test_pidbox_reset_after_repeated_control_errors": ON_REDIS_TOO,
    },
}
"""For each project: tests under t/integration/, and why they are not run."""
RESULT_TESTS = ["test_canvas.py", "test_group_chains.py", "test_tasks.py"]
IN_REDIS = "it looks for the keys or channels of the Redis backend in Redis itself"
LEFT_OUT_OF_RESULTS = {
    "test_canvas.py::test_chord::test_chord_on_error": IN_REDIS,
    "test_canvas.py::test_chord::test_generator": "it expects a header to run before its generator has ended",
    "test_tasks.py::test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription": IN_REDIS,
    "test_tasks.py::test_task_redis_result_backend::test_asyncresult_get_cancels_subscription": IN_REDIS,
}


def keep_results_at(url: str, folder: Path) -> None:
    """Some 80 tests skip themselves unless result_backend begins with "redis". It may begin with a class."""
    (folder / "redis_in_name_only.py").write_text("from shadowq.contrib.celery.backend import Backend\n")
    settings = {"result_backend": f"redis_in_name_only:Backend+{url}"}
    (folder / "integration-tests-config.json").write_text(json.dumps(settings))


def unpack_tests(project: str, folder: Path) -> None:
    archive = Path(sys.prefix, f"{project}-{version(project)}.tar.gz")
    if not archive.exists():
        download = ["download", "--quiet", "--no-deps", "--no-binary", project, "--dest", sys.prefix]
        subprocess.run([sys.executable, "-m", "pip", *download, f"{project}=={version(project)}"], check=True)
    subprocess.run(["tar", "-xf", archive, "--strip-components=1", "-C", folder], check=True)
    shutil.rmtree(folder / project)  # the installed package is tested


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other arguments are for pytest.")
    parser.add_argument("project", choices=LEFT_OUT)
    parser.add_argument("--on-redis", action="store_true")
    parser.add_argument("--results", action="store_true")
    options, arguments = parser.parse_known_args()
    if not shutil.which("redis-server"):
        parser.exit(1, "redis-server is not installed: as root, make test-celery installs it\n")
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        unpack_tests(options.project, folder)
        tests = folder / "t" / "integration"
        if options.project == "kombu":
            tests = shutil.copy(Path(__file__).with_name("kombu_suite.py"), tests)
        (port,) = map(str, free_ports(1))
        command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--save", ""]
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL)).kill)
        arguments += [str(tests / name) for name in RESULT_TESTS] if options.results else [str(tests)]
        broker = redis = f"redis://localhost:{port}"
        if not options.on_redis:
            cluster = stack.enter_context(LocalCluster(folder / "cluster", port=0))
            broker = cluster.endpoints[cluster.regions[0]].replace("http", "shadowq")
            if options.results:
                keep_results_at(broker, folder)
        for test, reason in (LEFT_OUT[options.project] | (LEFT_OUT_OF_RESULTS if options.results else {})).items():
            if options.on_redis and "::" in test:
                continue
            print(f"left out: {test}: {reason}", flush=True)
            arguments.append(f"--{'deselect' if '::' in test else 'ignore'}=t/integration/{test}")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = os.environ | {"TEST_BROKER": broker, "TEST_BACKEND": redis, "REDIS_PORT": port, "PATH": path}
        if options.project == "celery":
            variables["WORKER_LOGLEVEL"] = "INFO"  # some tests read the worker's log
            arguments += ["-p", "celery.contrib.pytest"]
        command = [sys.executable, "-m", "pytest", "-o", "python_classes=test_*", "--timeout=300", "-rfEsR"]
        return subprocess.run([*command, *arguments], cwd=folder, env=variables, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
