"""Pages of a shard's operation log for people: the entries, and the outcomes of their operations.

Model: entries say who asked for what. Outcomes are the results of applying them, without message bodies, so they are
small. An operation without an outcome succeeded, and its command says all that it did.
"""

import msgspec

from shadowq.protocol.commands import Items, Reached, Redriven, Refused, Sent, Value
from shadowq.protocol.history import Happened
from shadowq.protocol.limits import HISTORY_SECONDS_DEFAULT
from shadowq.protocol.node_messages import Position
from shadowq.protocol.value import peer_decoder


class Given(Value, frozen=True, tag=40):
    """The messages that a receive got: (key, delivery, message id) of each; possibly none."""

    messages: list[tuple[int, int, tuple[int, int, int]]]


class Repeated(Value, frozen=True, tag=41):
    """The operation is a repeat: another with the same id had been executed, so this one did nothing."""


class Taken(Value, frozen=True, tag=42):
    """An Accept whose first ``skipped`` messages were not taken: mostly, they had been accepted before."""

    skipped: int


OperationOutcome = Refused | Sent | Items | Redriven | Reached | Given | Repeated | Taken | Happened
EntryOutcomes = tuple[int, list[tuple[int, OperationOutcome]]]
"""An entry's seq, and (index, outcome) of each of its operations that has an outcome."""


class LogPage(Value, frozen=True):
    """A part of a shard's log on one node. All its entries are committed and on the node's disk."""

    begins: Position
    """The log holds the entries after this position. Older ones have been deleted."""
    committed_seq: int
    """The last entry that could be read at the time of the request."""
    after_seq: int
    """``entries`` begin after this seq: the requested one, or the log's beginning if that is later."""
    entries: list[bytes]
    outcomes: list[EntryOutcomes]
    horizon_ms: int = 0
    """The history is complete after this Unix time, or since the queue was created if it is 0."""
    erased_seq: int = 0
    """No replica may show the entries up to here, although one that lags does not know it."""
    default_ms: int = 1000 * HISTORY_SECONDS_DEFAULT
    """The node's period for a queue that sets none."""


encode_page = msgspec.msgpack.Encoder().encode
decode_page = peer_decoder(LogPage, "a page of a log")
