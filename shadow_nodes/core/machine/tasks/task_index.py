"""The messages of a queue in task mode, and all that is known about them. The rules are in ``tasks/``.

Model: a few sorted maps (btree.py), of which any part may be in memory. Contents stay in the message table.
Invariant: a task is in ``tasks`` and ``ages``. Its phase says where else: see tasks/priority_order.py.
"""

from hashlib import sha256
from typing import Any

import msgspec

from shadow_nodes.core.machine.backlog.message import Message
from shadow_nodes.core.machine.checkpoints.btree import PAGE_ITEMS_MAX, Page, Pages, Tree
from shadow_nodes.core.machine.checkpoints.rows import IndexRow, Kind, MessageRow, RowReader
from shadow_nodes.core.machine.tasks.fairness_and_rate_limits import ConsumerLoad
from shadowq.protocol.damage import WITHHELD_MS
from shadowq.protocol.tasks import Failure, Phase, Status
from shadowq.protocol.value import Value

TEXTS_PER_PAGE_MAX = 16
"""Progress and results are long."""
MAY_RETURN = "may return: "
"""In ``releases``, before the id of a task that was moved. Its dependents go on to wait under its placeholder."""

FORMER_TREES = {2: 19, 3: 20, 4: 20, 5: 23, 6: 25}
"""How many trees the index had at each version."""

Timer = tuple[int, int]
"""(time, key of a task)"""
Place = tuple[int, int]
"""(rank, key of a task): the smallest is received first."""
InGroup = tuple[str, str]
"""(group id, a name or a unique key)"""


class Task(Message):
    """A message in the index. Its ``content`` is always None.

    ``since_ms``: when its retention period began. ``due_ms``: when its delay or backoff ends. ``expires_ms``: its
    deadline. ``id``: "" if nobody can ask for it. ``unique_key``: one that ends with it.
    ``waits_for``: keys of tasks, or a ``placeholder`` for each.
    ``rank``: in a FIFO queue it is 0, or the place to which an undo has put the task back.
    """

    phase: Phase = Phase.BLOCKED
    rank: int = 0
    since_ms: int = 0
    due_ms: int = 0
    expires_ms: int = 0
    id: str = ""
    name: str = ""
    unique_key: str = ""
    reply_to: str = ""
    consumer: str = ""
    waits_for: tuple[int, ...] = ()
    reported: int = 0
    """The latest delivery that a worker has given back. This field and the following ones are 0 before version 3."""
    unstarted: int = 0
    """How many of its deliveries were no attempts."""
    accounted: int = 0
    """See Received."""
    tracked: int = 0
    """0: all its deliveries began before version 3, which did not tell a retry from a crash. It is no bool, because
    postgres/jobs.sql, as existing databases have it, reads none."""
    cancelled: int = 0
    """1: it has ended, and only keeps its place in flight. See completion.py. Since version 6."""

    @property
    def attempts(self) -> int:
        return self.delivery.number - self.unstarted

    def is_withheld(self, now_ms: int) -> bool:
        """No consumer can keep a message for so long: see lost_messages.py."""
        return self.delivery.until_ms - now_ms > WITHHELD_MS // 2


def placeholder(group_id: str, reference: str) -> int:
    """Stands for the key of whichever task of this id or name ends next. It is negative, unlike all keys."""
    return -1 - int.from_bytes(sha256(f"{group_id} {reference}".encode()).digest()[:8]) // 4


def is_placeholder(key: int) -> bool:
    return key < 0


class Parents(Value, frozen=True):
    """The dependencies of a blocked task. ``ids``: a name stays only if it was unknown.

    ``failure``: in a FIFO queue, how the first of them has failed.
    """

    ids: tuple[str, ...]
    failure: str = ""


class Group(msgspec.Struct, array_like=True, gc=False):
    """A message group. All messages without one make the group "", which has no limits and is never noisy.

    ``ready``: its tasks in that phase. ``offer``: how many of them may be received now. ``head``: the key of the first.
    ``place``, ``timer_ms``: where it is in ``open_groups`` and ``group_timers``. ``turn``: see fifo_round_robin.py.
    ``passed_by``: the operator's job that has last passed over one of its messages: see operator_repairs.py.
    """

    id: str
    load: ConsumerLoad
    ready: int = 0
    offer: int = 0
    head: int = 0
    place: Place | None = None
    timer_ms: int = 0
    turn: int = 0
    passed_by: str = ""


class TaskIndex:
    """For the plain fields, see IndexRow."""

    def __init__(self, rows: RowReader, stored: IndexRow) -> None:  # noqa: PLR0915 (one line for each part)
        self.pages = Pages(rows, stored.next_page)
        self.load = stored.load
        self.offer = stored.offer
        self.blocked = stored.blocked
        self.first_key = stored.first_key
        self.reviewed = stored.reviewed
        self.retimed = stored.retimed
        self.inherited_below = stored.inherited_below
        self.passed = stored.passed
        self.passed_since_ms = stored.passed_since_ms
        self.trees: list[Tree[Any, Any]] = []

        # The order of these lines is a part of the stored format.
        self.tasks = self._tree(Page[int, Task], Kind.TASK_PAGE)
        self.groups = self._tree(Page[str, Group])
        self.rankings = self._tree(Page[tuple[str, int, int], bool])
        """(group id, rank, key). In a FIFO queue: (group id, 0, place)."""
        self.open_groups = self._tree(Page[Place, str])
        self.group_timers = self._tree(Page[tuple[int, str], bool])
        self.flights = self._tree(Page[Timer, bool])
        self.delays = self._tree(Page[Timer, bool])
        self.deadlines = self._tree(Page[Timer, bool])
        self.ages = self._tree(Page[Timer, bool])
        self.dead_letters = self._tree(Page[tuple[str, int], bool])
        """(group id, place) of the tasks that were dead-lettered from another queue."""
        self.keys = self._tree(Page[str, int])
        """By message id."""
        self.names = self._tree(Page[InGroup, str])
        """The id of the newest message with each name."""
        self.unique = self._tree(Page[InGroup, tuple[int, tuple[int, int, int], int]])
        """(key, message id, until when) of the message that has taken each unique key. 0: until it ends."""
        self.unique_timers = self._tree(Page[Timer, InGroup])
        self.dependents = self._tree(Page[tuple[int, int], bool])
        """(key of a task, key of one that waits for it)"""
        self.releases = self._tree(Page[tuple[bool, int], str])
        """By (whether it has failed, key), the ended tasks that others still wait for: how each has failed.

        Under a placeholder, the id of the task and a space come first."""
        self.progress = self._tree(Page[int, str], items_max=TEXTS_PER_PAGE_MAX)
        self.ended = self._tree(Page[str, tuple[int, Status]], items_max=TEXTS_PER_PAGE_MAX)
        """(when its status retention began, how it has ended) by message id."""
        self.ended_timers = self._tree(Page[tuple[int, str], bool])
        self.failures = self._tree(Page[int, tuple[Failure, ...]], items_max=TEXTS_PER_PAGE_MAX)
        self.readers = self._tree(Page[tuple[str, str], bool])
        """(id of a task, id of one that depends on it). Unlike ``dependents``, these outlast both tasks."""
        self.results = self._tree(Page[str, int])
        """The page of each large result, by message id."""
        self.parents = self._tree(Page[int, Parents], items_max=TEXTS_PER_PAGE_MAX)
        self.aliases = self._tree(Page[tuple[str, str], bool])
        """(id of a task, name of a send that has duplicated it)"""
        self.latecomers = self._tree(Page[int, MessageRow])
        """These are no tasks, and need no task mode: see disk_tail.py."""
        self.erasure = self._tree(Page[int, str])
        """While statuses are being erased: the erasure's time, and the id of the last one that it has come to."""
        self.erased = self._tree(Page[str, bool])
        """The ids of erased statuses that stay for their ``readers``."""
        self.returned = self._tree(Page[int, int])
        """The key of each FIFO task that an undo has put back, by its place."""
        self.awaited = self._tree(Page[str, int])
        """The groups that an undo has closed, and behind which place."""

        for tree, (root, count) in zip(self.trees, stored.trees, strict=False):
            tree.root, tree.count = root, count

    def _tree[K, V](
        self, page_type: type[Page[K, V]], kind: Kind = Kind.INDEX_PAGE, items_max: int = PAGE_ITEMS_MAX
    ) -> Tree[K, V]:
        tree = Tree(self.pages, page_type, kind, items_max)
        self.trees.append(tree)
        return tree

    @property
    def has_dependencies(self) -> bool:
        return bool(self.dependents.count or self.readers.count)

    def awaited_keys(self, task: Task) -> tuple[int, ...]:
        """A dependency that has come back is still awaited under its placeholder."""
        if (parents := self.parents.get(task.key)) is None:
            return task.waits_for
        back = (self.keys.get(one) for one in parents.ids if placeholder(task.group_id, one) in task.waits_for)
        return tuple(dict.fromkeys((*task.waits_for, *filter(None, back))))

    def keys_awaiting(self, task: Task) -> list[int]:
        """Under these keys, others may wait for the task."""
        if (first := self.dependents.first()) is None or not is_placeholder(first[0]):
            return [task.key]
        return [task.key, *(placeholder(task.group_id, one) for one in (task.id, task.name) if one)]

    def has_dependents(self, key: int) -> bool:
        edge = self.dependents.after((key, 0))
        return edge is not None and edge[0] == key

    @property
    def is_empty(self) -> bool:
        return not any(tree.count for tree in self.trees if tree is not self.latecomers)

    def clear(self) -> None:
        self.pages.delete_all()
        for tree in self.trees:
            tree.root = tree.count = 0
        self.load = ConsumerLoad(recent=self.load.recent)
        self.offer = self.blocked = 0

    def row(self) -> IndexRow:
        trees = [(tree.root, tree.count) for tree in self.trees]
        return IndexRow(
            self.load,
            self.pages.next_number,
            trees,
            self.offer,
            self.blocked,
            self.first_key,
            self.reviewed,
            self.retimed,
            self.inherited_below,
            self.passed,
            self.passed_since_ms,
        )
