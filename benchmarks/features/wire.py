"""What the runner and the client's process tell each other, as lines of JSON.

The runner sends a Start. The client prepares, sends Ready, and waits for an empty line. It then does the timed work and
sends its ClientUsage. After another empty line it checks the work, and sends Ended. A failure sends Ended at once.
"""

from __future__ import annotations

import msgspec


class Addresses(msgspec.Struct):
    """``endpoints``: each region's SQS endpoint, for preparations and checks. Calls to the others are counted."""

    endpoints: dict[str, str]
    sqs: str
    grpc: str
    console: str
    managers: list[str]
    secret_file: str
    operator_token: str
    folder: str


class Start(msgspec.Struct):
    case: str
    size: int


class Ready(msgspec.Struct, tag=True):
    pass


class ClientUsage(msgspec.Struct, tag=True):
    """``runnable_s``: how long it has waited for a core."""

    wall_s: float = 0
    cpu_s: float = 0
    runnable_s: float = 0
    peak_bytes: int = 0


class Ended(msgspec.Struct, tag=True):
    error: str = ""
