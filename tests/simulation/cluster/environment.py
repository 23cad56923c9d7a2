"""What a virtual cluster's nodes and managers need from outside.

The processes drive the production cores. Their environment decides when things happen, and what goes wrong: fixed
delays for unit tests, the commands of a scenario script, or chance in the simulation.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import TYPE_CHECKING, Any, Protocol

from tests.simulation.cluster.loop import Loop

if TYPE_CHECKING:
    from shadow_nodes.core.replica_catch_up import Pull
    from tests.simulation.cluster.process import Process, Waiting

Action = Callable[..., object]


class Environment(Protocol):
    loop: Loop
    random: Random

    @property
    def nodes(self) -> Mapping[str, Any]: ...

    @property
    def processes(self) -> Mapping[str, Any]:
        """Nodes and managers."""

    def number(self) -> int:
        """Another number each time."""

    def boot_ms(self) -> int:
        """The monotonic clock of a process that starts now."""

    def order_after_pause(self, process: Process, waiting: list[Waiting]) -> list[Waiting]:
        """The order in which a process that was paused finds what has come meanwhile."""

    def at_turn_end(self, process: Process, turn: Callable[[], None]) -> None:
        """Calls ``turn`` at the end of the process's loop turn."""

    def send(self, sender: Process, messages: list[tuple[Any, Any]]) -> None:
        """Sends each (link, message)."""

    def dial(self, manager: Any, peer: Any, first: object, failed: Callable[[Any], None]) -> Any:
        """Begins a connection. ``failed`` is called where the peer does not answer the ``first`` message in time."""

    def ask_for_copy(self, node: Any, source: Any, pull: Pull) -> None:
        """Calls ``source.asked`` when the request has arrived."""

    def answer_copy(self, source: Any, node: Any, pull: Pull, answer: object, arrive: Action) -> None:
        """Calls ``arrive`` when the answer has arrived at the node that asked."""

    def write(self, node: Any, written: Action) -> None:
        """Calls ``written`` when the disk has done the write under way."""

    def retry_write(self, node: Any, written: Action) -> None:
        """Calls ``written`` again: the disk was full."""

    def stage(self, node: Any, staged: Action) -> None:
        """Calls ``staged`` when a part of a snapshot is copied."""

    def random_bits(self, manager: Any) -> int: ...
