"""What the tests of histories share: the command line in this process, and consumers that empty a queue."""

from __future__ import annotations

import io
import json
import time
from contextlib import redirect_stderr, redirect_stdout

from shadowq.telemetry.logs import time_text
from shadowq_tools import cli


class Operator:
    def __init__(self, cluster):
        self.cluster = cluster

    def run(self, *words):
        """Return the exit status, and all that was printed."""
        with redirect_stdout(io.StringIO()) as out, redirect_stderr(io.StringIO()) as errors:
            status = cli.main([*map(str, words), "--data", str(self.cluster.data_dir)])
        return status, out.getvalue() + errors.getvalue()

    def says(self, *words):
        status, text = self.run(*words)
        assert status == 0, text
        return text

    def fails(self, *words):
        status, text = self.run(*words)
        assert status != 0, text
        return text

    def result(self, *words):
        return json.JSONDecoder().raw_decode(self.says(*words, "--json"))[0]

    def steps(self, *words):
        return [f"{step['queue']}: {step['text']}" for step in self.result("trace", *words)["steps"]]


def moment():
    """Return a time after all that has happened, and before all that will."""
    time.sleep(0.05)
    text = time_text(time.time())
    time.sleep(0.05)
    return text


def consume(queue, count):
    """Receive and delete so many messages, which must be all that are visible."""
    messages = []
    while len(messages) < count:
        for message in queue.wait_for(1):
            queue.delete(message)
            messages.append(message)
    assert queue.receive() == []
    return messages
