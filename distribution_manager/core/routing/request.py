"""An operation on its way through a manager."""

from __future__ import annotations

from abc import ABC, abstractmethod
from math import inf

from distribution_manager.core.cluster.manager_messages import NO_ORIGIN, Origin, Verdict
from shadowq.now import Now
from shadowq.protocol.commands import Command, Receive, Result, ShardKey, Summary


class Request(ABC):
    """One operation (``command``) or question for counts (``command`` None), under its id, until it is finished."""

    __slots__ = (
        "_arrived_unix_ms",
        "answered_below",
        "arrived_ms",
        "command",
        "counter",
        "deadline_ms",
        "expires_ms",
        "finished",
        "forwarded",
        "forwarded_ms",
        "hops",
        "key",
        "may_find_more",
        "origin",
        "region",
        "repeated",
        "session",
        "shard",
        "size_bytes",
        "visible_ms",
        "wait_until_ms",
    )

    def __init__(
        self,
        shard: ShardKey,
        session: int,
        counter: int,
        answered_below: int,
        command: Command | None,
        *,
        now: Now,
        deadline_ms: int,
        wait_ms: int,
        hops: int,
        region: str,
        repeated: bool = False,
        left_ms: int | None = None,
        key: str = "",
        origin: Origin = NO_ORIGIN,
    ) -> None:
        self.shard = shard
        self.session = session
        self.counter = counter
        self.answered_below = answered_below
        self.command = command
        self.deadline_ms = deadline_ms
        """Unix time, as the manager that received it knows it. After this it must not enter the log."""
        self.arrived_ms = now.monotonic_ms
        self._arrived_unix_ms = now.clock_ms
        self.expires_ms = now.monotonic_ms + max(0, deadline_ms - now.clock_ms if left_ms is None else left_ms)
        """The deadline on this process's monotonic clock. ``left_ms``, the time left, is right even if managers' clocks
        differ."""
        self.wait_until_ms = now.monotonic_ms + wait_ms
        self.hops = hops
        self.region = region
        self.key = key
        """The access key id that signed the client's request; "" if none did."""
        self.origin = origin
        self.finished = False
        self.forwarded = 0
        """The number of the Forward that carries it; 0 if none does."""
        self.forwarded_ms = 0
        self.visible_ms: float = inf
        """From this monotonic time on, other clients may get the received messages. This client must not get them."""
        self.may_find_more = False
        """A receive from a FIFO queue met dead letters, and the messages behind them can be received now."""
        self.repeated = repeated
        """An owner had this request before, and may have put it into the log. Then only the log knows its result."""
        self.size_bytes = 0

    @abstractmethod
    def finish(self, verdict: Verdict, result: Result | None = None, summary: Summary | None = None) -> None:
        """Ends the request, or makes it wait for another owner. With DONE comes a result or a summary; with the DONE of
        a send, neither."""

    def stopped_ms(self, now: Now) -> int:
        """How long this machine may have been paused since the request came: its monotonic clock does not show that."""
        return max(0, now.clock_ms - self._arrived_unix_ms - (now.monotonic_ms - self.arrived_ms))

    @property
    def is_first_attempt(self) -> bool:
        """Whether this receive may repeat an earlier one, whose messages are in flight. Then it must not wait for new
        messages."""
        command = self.command
        if not isinstance(command, Receive) or self.wait_until_ms > self.arrived_ms:
            return False
        return command.attempt_id != "" or bool(command.again)
