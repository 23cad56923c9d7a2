"""What a case works with: the interfaces that users call, and the clock."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any

import boto3
import msgspec
from botocore.config import Config

from benchmarks.features.console import Console
from benchmarks.features.queues import POLL_S, Queues
from benchmarks.features.wire import Addresses, ClientUsage, Ready
from benchmarks.harness.measuring import peak_resident_bytes, reset_peak_resident_bytes, runnable_seconds

THREADS = 16
"""How many calls an application makes at once, where the interface has no bulk call."""
SAMPLE_S = 0.02
OUTPUT_CHARACTERS_MAX = 300


class Stage(contextlib.ExitStack):
    """``name``: the case's own name for a queue. ``queues`` prepares and checks, and its calls do not count."""

    def __init__(self, name: str, addresses: Addresses, tell: Callable[[msgspec.Struct], object]) -> None:
        super().__init__()
        self.name, self.addresses, self._tell = name, addresses, tell
        self.folder = Path(addresses.folder)
        self.queues = Queues(addresses.endpoints)
        self._commands = ClientUsage()

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        self._tell(Ready())
        pid, self._commands = os.getpid(), ClientUsage()
        reset_peak_resident_bytes(pid)
        began_s, cpu_before_s, runnable_before_s = time.monotonic(), time.process_time(), runnable_seconds(pid)
        yield
        usage, wall_s = self._commands, time.monotonic() - began_s
        if not usage.cpu_s:  # no command has run, so this process was the client
            runnable_s = max(0, runnable_seconds(pid) - runnable_before_s)
            usage = ClientUsage(0, time.process_time() - cpu_before_s, runnable_s, peak_resident_bytes(pid))
        self._tell(msgspec.structs.replace(usage, wall_s=wall_s))

    def sdk(self, service: str = "sqs") -> Any:
        config = Config(max_pool_connections=THREADS)
        client = boto3.client(service, endpoint_url=f"http://{self.addresses.sqs}", config=config)
        return self.enter_context(contextlib.closing(client))

    @cached_property
    def console(self) -> Console:
        return Console(self.addresses.console, self.addresses.operator_token)

    def cli(self, *arguments: object, **options: Any) -> str:
        """Run a command of ``shadowq`` on the cluster. The options are those of ``command``."""
        place = ["--manager", ",".join(self.addresses.managers), "--secret-file", self.addresses.secret_file]
        return self.command(*arguments, *place, **options)

    def command(
        self, *arguments: object, until: Callable[[], object] | None = None, statuses: tuple[int, ...] = (0,)
    ) -> str:
        """Run ``shadowq``, and return its output. A service is stopped as soon as ``until`` holds."""
        command = [sys.executable, "-m", "distribution_manager", *map(str, arguments)]
        with tempfile.TemporaryFile("w+", encoding="utf-8") as output:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT)
            was_stopped = self._follow(process, until)
            output.seek(0)
            text = output.read()
        assert was_stopped or process.returncode in statuses, text[-OUTPUT_CHARACTERS_MAX:]
        return text

    def _follow(self, process: subprocess.Popen[bytes], until: Callable[[], object] | None) -> bool:
        """Add the process's usage. Its peak is sampled, because the kernel's final figure includes our own memory."""
        usage, was_stopped, before = self._commands, False, os.times()
        while not os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            time.sleep(POLL_S if until else SAMPLE_S)
            usage.peak_bytes = max(usage.peak_bytes, peak_resident_bytes(process.pid))
            if was_stopped := bool(until and until()):
                process.kill()
                break
        usage.runnable_s += runnable_seconds(process.pid)
        process.wait()
        after = os.times()
        usage.cpu_s += after.children_user + after.children_system - before.children_user - before.children_system
        return was_stopped
