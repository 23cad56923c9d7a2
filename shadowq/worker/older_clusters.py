"""What a worker reports instead, while its cluster has the limits of release 0.4.

A refused report would leave its task to run again as soon as the lease ends.
"""

from __future__ import annotations

import logging

from shadowq.v1 import NO_RESULT, RETRY_S_MAX_VERSION_4, TEXT_BYTES_MAX
from shadowq.v1 import tasks_pb2 as pb
from shadowq.v1.texts import fitted

log = logging.getLogger("shadowq.worker")


def within_older_limits(report: pb.Report, refusal: str) -> pb.Report:
    """Returns the same report if it is within them already."""
    instead = pb.Report()
    instead.CopyFrom(report)
    if len(report.done.result.encode()) > TEXT_BYTES_MAX:
        instead.done.result = fitted(f"{NO_RESULT}the cluster has refused its result: {refusal}", TEXT_BYTES_MAX)
        log.error("a task of %s is done, but the cluster has refused its result: %s", report.queue, refusal)
    elif report.retry.delay.ToNanoseconds() > RETRY_S_MAX_VERSION_4 * 10**9:
        instead.retry.delay.FromSeconds(RETRY_S_MAX_VERSION_4)
        log.error("a task of %s will run again earlier than it has asked: %s", report.queue, refusal)
    else:
        return report
    return instead
