"""What ShadowQ promises about a message that moves. This knows nothing of how the product does it.

Model: a *send* has promises. Each *copy* of it has one *stay* after another in queues. A step tells the model which
stays it ends and begins, and ``observe`` then compares the model with the queues' listings.
Invariant: no timeout, due time or deadline is near the present time (see UNIT_S), so no rule needs a tolerance.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from dataclasses import dataclass, field

UNIT_S = 400
"""Waits are multiples of this, and all durations are odd multiples of its half. Calls take far less in total."""
DEFAULT_PRIORITY = 3


class BrokenPromiseError(Exception):
    """``kind`` names the promise, and the move after which it broke."""

    def __init__(self, promise, way, text):
        super().__init__(f"{promise} ({way}): {text}")
        self.kind = f"{promise} ({way})"


def require(is_kept, promise, way, text):
    if not is_kept:
        raise BrokenPromiseError(promise, way, text)


@dataclass(eq=False)
class Queue:
    """``dead`` is its dead-letter queue, and ``follows`` the queue for which ShadowQ has created this one.

    Empty ``regions`` allow all. Nothing that ended before ``forgotten_s`` may be read any more.
    """

    name: str
    fifo: bool = False
    dead: Queue | None = None
    follows: Queue | None = None
    receives_max: int = 0
    keeps_statuses: bool = False
    delay_s: int = 0
    regions: frozenset = frozenset()
    denies: bool = False
    history_s: float = math.inf
    paused: bool = False
    forgotten_s: float = 0
    erased_s: float = 0
    purged_s: float = 0
    has_gaps: bool = False

    def confines(self, other):
        """Whether all that the other queue stores is within this one's regions."""
        return not self.regions or bool(other.regions and other.regions <= self.regions)


@dataclass(eq=False)
class Send:
    body: str
    group: str = ""
    priority: int = DEFAULT_PRIORITY
    due_s: float = 0
    deadline_s: float = math.inf
    key: str = ""
    name: str = ""
    parents: tuple[Send, ...] = ()
    replies: bool = False
    progress: str = ""
    estimate_s: int = 0


@dataclass(eq=False)
class Copy:
    """A replay or a copy makes another one. ``waived`` has the promises that an operator has given up for it."""

    send: Send
    waived: set[str] = field(default_factory=set)


@dataclass(eq=False)
class Stay:
    """``way`` is how it came, and ``end`` how it left. A dead letter has a ``source``, and its options have no effect.

    ``rank`` is its place in its group. ``unmet`` has the dependencies for which it waits. ``row`` is its line in the
    last listing. It ``is_optional`` if the promises allow both that it arrives and that it does not.
    """

    copy: Copy
    queue: Queue
    way: str
    arrived_s: float
    rank: int
    previous: Stay | None = None
    source: Queue | None = None
    unmet: set[Send] = field(default_factory=set)
    linked: set[Send] = field(default_factory=set)
    aliases: set[str] = field(default_factory=set)
    waives: set[str] = field(default_factory=set)
    is_optional: bool = False
    is_orphan: bool = False
    is_doubtful: bool = False
    has_key: bool = False
    is_released: bool = False
    undone_s: float = math.inf
    row: dict | None = None
    receives: int = 0
    held_until_s: float = 0
    handle: str = ""
    end: str = ""
    ended_s: float = math.inf
    result: str = ""

    @property
    def send(self):
        return self.copy.send

    @property
    def is_undone(self):
        return self.undone_s < math.inf

    @property
    def latest_due_s(self):
        """A queue with DelaySeconds may also delay what is moved into it."""
        former_s = self.previous.latest_due_s if self.previous else self.send.due_s
        return max(former_s, self.arrived_s + self.queue.delay_s)

    def owes(self, promise):
        return self.source is None and promise not in self.copy.waived

    def __str__(self):
        return f"{self.send.body} in {self.queue.name}"


class Model:
    """``now`` returns the Unix time. ``reached`` counts what has happened, by kind."""

    def __init__(self, now):
        self.now = now
        self.queues: dict[str, Queue] = {}
        self.stays: list[Stay] = []
        self.reached = Counter()
        self._ranks = itertools.count()

    # --- questions

    def live(self, queue):
        return sorted((one for one in self.stays if one.queue is queue and not one.end), key=lambda one: one.rank)

    def tasks(self, queue):
        """The messages whose options count in this queue."""
        return [one for one in self.live(queue) if one.source is None]

    def is_held(self, stay):
        return not stay.end and stay.held_until_s > self.now()

    def is_late(self, stay):
        return stay.owes("deadline") and stay.send.deadline_s < self.now()

    def is_early(self, stay):
        return stay.source is None and not stay.is_released and stay.send.due_s > self.now()

    def is_exhausted(self, stay):
        return stay.queue.dead is not None and stay.receives >= stay.queue.receives_max

    def ahead_of(self, stay):
        same_group = (one for one in self.live(stay.queue) if one.send.group == stay.send.group)
        return [one for one in same_group if one.rank < stay.rank] if stay.queue.fifo else []

    def rivals(self, send, queue):
        """The messages that hold this send's unique key. A task that can no longer run holds none."""
        same = (one for one in self.tasks(queue) if (one.send.group, one.send.key) == (send.group, send.key))
        return [one for one in same if send.key and (self.is_held(one) or not self.is_late(one))]

    def has_twin(self, stay):
        """Whether another copy of its send has been in its queue. The two may have the same id."""
        same = (one for one in self.stays if one.send.body == stay.send.body and one.queue is stay.queue)
        return any(one.copy is not stay.copy for one in same)

    def _twin_parents(self, stay):
        """Nothing says on which of these copies the task depends."""
        parents = (one for one in self.stays if one.queue is stay.queue and one.send in stay.send.parents)
        return [one for one in parents if self.has_twin(one)]

    def _may_have_lost_parent(self, stay):
        """Copies of a task share their id, so an undo may make any of them wait for the dependency of one."""
        here = [one for one in self.stays if one.queue is stay.queue]
        linked = {
            parent for one in here if one.send is stay.send and one.copy is not stay.copy for parent in one.linked
        }
        undone = [one for one in here if one.way == "undo" and one.send in linked and one.arrived_s > stay.arrived_s]
        return any(one.end not in ("", "done") for one in (*self._twin_parents(stay), *undone))

    def has_succeeded(self, send):
        return any(one.send is send and one.end == "done" and not one.is_undone for one in self.stays)

    def _waits_for(self, stay, other):
        """Whether it depends on the other task, directly or through tasks of its queue."""
        parents = [one for one in self.tasks(stay.queue) if one.send in stay.send.parents]
        return any(one is other or self._waits_for(one, other) for one in parents)

    def _is_later_copy(self, parent, child):
        """Whether it has come behind the task, and another copy of its send has already succeeded."""
        runs = (one for one in self.stays if one.send is parent.send and one.end == "done" and not one.is_undone)
        return parent.row["number"] > child.row["number"] and any(one.copy is not parent.copy for one in runs)

    def _knows_success(self, stay, parent, until_s=math.inf):
        """Whether the parent has succeeded in a queue of this message, before the message left that queue.

        An undo takes that success back for the messages that are in its queue, or return there. A purge clears the
        statuses, and with them what the queue knew of the tasks that had left.
        """
        here = [one for one in self.stays if one.queue is stay.queue and not one.source]
        runs = [one for one in here if one.send is parent and one.end == "done"]
        if any(one.ended_s <= until_s <= one.undone_s for one in runs):
            return True
        own = (one for one in here if one.copy is stay.copy and parent in one.linked)
        has_left = any(stay.queue.purged_s < one.ended_s < math.inf for one in own)
        if parent in stay.unmet or (runs and has_left and until_s == math.inf):
            return False
        former = stay.previous
        return former is not None and self._knows_success(former, parent, min(former.ended_s, stay.arrived_s))

    def is_ready(self, stay):
        """Whether a receive has to deliver it."""
        queue, now_s = stay.queue, self.now()
        if queue.paused or stay.unmet or self.is_held(stay) or self.is_exhausted(stay) or self.is_late(stay):
            return False
        if not stay.is_released and stay.latest_due_s > now_s:
            return False
        if any(one.send in stay.send.parents for one in self.tasks(queue)):
            return False
        if any(one.end != "done" for one in self._twin_parents(stay)):
            return False
        if not stay.has_key and any(one is not stay for one in self.rivals(stay.send, queue)):
            return False
        group = [one for one in self.live(queue) if queue.fifo and one.send.group == stay.send.group]
        is_ordered = all("order" not in one.copy.waived for one in group) or len(group) == 1
        return is_ordered and not self.ahead_of(stay) and not any(map(self.is_held, group))

    # --- changes

    def arrive(self, copy, queue, way, previous=None, *, source=None, is_optional=False):
        """Expect a message. An undo puts it in its former place, and makes its dependents wait again."""
        rank = previous.rank if way == "undo" else next(self._ranks)
        stay = Stay(copy, queue, way, self.now(), rank, previous, source, is_optional=is_optional)
        self.stays.append(stay)
        return stay

    def lose_track(self, stays):
        """An undo may have brought these back, only for them to be dropped."""
        for stay in stays:
            stay.previous.is_doubtful = True

    def _link(self, stay, arrived):
        """Find the dependencies of a message that has arrived, in both directions.

        ``linked`` has those that count in its queue. The others were met in another one, by another run.
        """
        if stay.source is not None:
            return
        tasks = self.tasks(stay.queue)
        former, along = stay.previous, {one.send for one in tasks if one in arrived}
        along &= set() if former is None else former.linked if stay.way in ("replay", "undo") else former.unmet
        stay.unmet = {one for one in stay.send.parents if one in along or not self._knows_success(stay, one)}
        stay.linked = set(stay.send.parents if former is None else stay.unmet)
        stay.linked.update(*(one.linked for one in self.stays if one.copy is stay.copy and one.queue is stay.queue))
        was_orphan = former is not None and former.is_orphan and stay.way in ("copy", "move")
        stay.is_orphan = was_orphan or not stay.unmet <= {one.send for one in tasks}
        if stay.way == "undo":
            for child in tasks:
                if stay.send in child.linked:
                    child.unmet.add(stay.send)
                    child.is_released = False  # Its due time may count again too.

    def end(self, stay, how):
        stay.end, stay.ended_s = how, self.now()
        self.reached[f"end: {how}"] += 1
        for child in self.tasks(stay.queue) if how == "failed" and stay.queue.fifo else ():
            child.is_orphan |= stay.send in child.unmet  # It fails in its turn, even if this one returns behind it.
        if how == "done":
            for child in self.stays:
                if child.queue is stay.queue:
                    child.unmet.discard(stay.send)

    # --- checks

    def check_delivery(self, stay, batch):
        """``batch`` has the messages that the same receive has delivered before this one."""
        send, way = stay.send, stay.way
        require(not stay.queue.paused, "pause", way, f"{stay} is delivered")
        self.reached[f"delivery after: {way}"] += 1
        require(not (self.is_early(stay) and stay.owes("due time")), "due time", way, f"{stay} runs early")
        require(not self.is_late(stay), "deadline", way, f"{stay} runs too late")
        here = {one.send: one for one in self.tasks(stay.queue)}
        for parent in stay.unmet if stay.owes("dependencies") else ():
            cause = here[parent].way if parent in here and here[parent].arrived_s > stay.arrived_s else way
            is_met = self.has_succeeded(parent) and (parent not in here or self._is_later_copy(here[parent], stay))
            require(is_met, "dependencies", cause, f"{stay} runs before {parent.body}")
        for other in self.rivals(send, stay.queue) if stay.owes("unique key") else ():
            is_free = (
                other is stay
                or (stay.queue.fifo and other in batch)
                or not (other.has_key and other.owes("unique key"))
                or self._waits_for(other, stay)
            )
            require(is_free, "unique key", way, f"{stay} runs while {other.send.body} has its key")
        stay.has_key = True
        for other in self.ahead_of(stay):
            is_excused = other in batch or "order" in stay.copy.waived | other.copy.waived
            require(is_excused, "order", other.way, f"{stay} is delivered before {other.send.body}")

    def check_leftovers(self, queue):
        """After good consumers have had all the time, only what waits for a missing dependency may be left."""
        left = self.live(queue)
        here = {one.send for one in left}
        excused = {one for one in left if one.unmet - here or (queue.fifo and one.is_orphan and one.unmet)}
        excused |= {stay for stay in left if self._may_have_lost_parent(stay)}
        for _ in left:
            for stay in left:
                others = [*self.ahead_of(stay), *self.rivals(stay.send, queue)]
                others += [
                    one for one in left if one.send in stay.send.parents or (queue.fifo and not one.owes("order"))
                ]
                if excused.intersection(others):
                    excused.add(stay)
        for stay in left:
            require(stay in excused, "what is ready runs", stay.way, f"{stay} stays for ever")

    def observe(self, listings, doing):
        """Compare the listings of all queues with the model, and return the messages that have arrived.

        A message may leave by itself only if it has failed. It then goes to the dead-letter queue, if there is one.
        """
        strangers = {queue: {row["number"]: row for row in rows} for queue, rows in listings.items()}
        known = [one for one in self.stays if not one.end and one.row is not None]
        expected = [one for one in self.stays if not one.end and one.row is None]
        missing = [one for one in known if not _find_again(one, strangers[one.queue])]
        for place, stay in enumerate(expected):
            rows = strangers[stay.queue]
            if not self._leaves_row_to_twin(stay, expected[place + 1 :], rows) and _find_new(stay, rows):
                continue
            dead = strangers.get(stay.queue.dead, {}).values()
            if stay.is_optional and not any(row["body"] == stay.send.body for row in dead):
                self.stays.remove(stay)
            else:
                missing.append(stay)
        arrived = [one for one in expected if one in self.stays]
        for stay in arrived:
            stay.copy.waived |= stay.waives - {"regions"}
            if stay.way == "undo":
                stay.previous.undone_s = self.now()
        for stay in arrived:
            self._link(stay, arrived)
        dead_letters = self._explain(missing, strangers, doing)
        for queue, rows in strangers.items():
            for row in rows.values():
                raise BrokenPromiseError(self._why_not(row["body"], queue), doing, f"{row['body']} is in {queue.name}")
        for stay in arrived + dead_letters:
            self._check_arrival(stay)
        return arrived

    def _leaves_row_to_twin(self, stay, later, rows):
        """If too few equal bodies have arrived, the missing one is that whose deadline has passed."""
        twins = (one for one in later if one.queue is stay.queue and one.send.body == stay.send.body)
        owed = sum(not (one.is_optional or self.is_late(one)) for one in twins)
        is_late = self.is_late(stay) and "deadline" not in stay.waives
        return is_late and sum(row["body"] == stay.send.body for row in rows.values()) <= owed

    def _explain(self, missing, strangers, doing):
        """Dependencies are older sends, so one pass in the order of the sends follows a chain of failures."""
        dead_letters = []
        for stay in sorted(missing, key=lambda one: int(one.send.body[1:])):
            why = self._why_failed(stay, doing)
            require(why, "nothing is lost", doing, f"{stay} is missing")
            self.end(stay, "failed")
            self.reached[f"failure: {why}"] += 1
            if stay.queue.dead is not None:
                dead_letters.append(one := self.dead_letter(stay))
                require(_find_new(one, strangers[one.queue]), "nothing is lost", doing, f"{stay} is no dead letter")
        for stay in sorted(dead_letters, key=lambda one: one.row["number"]):
            stay.rank = next(self._ranks)
        return dead_letters

    def dead_letter(self, stay):
        return self.arrive(stay.copy, stay.queue.dead, "dead letter", stay, source=stay.queue)

    def _why_failed(self, stay, doing):
        if self.is_held(stay) or stay.source is not None:
            return ""
        here = {one.send for one in self.tasks(stay.queue)}
        ended = (one for one in self.stays if one.queue is stay.queue and stay.arrived_s < one.ended_s < math.inf)
        here -= {one.send for one in ended if one.end == "failed" and stay.queue.fifo}  # There it fails in its turn.
        behind = {one.send for one in self.tasks(stay.queue) if one.rank > stay.rank}
        if stay.queue.fifo and (stay.is_orphan or (stay.way == "redrive" and stay.queue.dead is not None)):
            here -= behind  # A dependency that comes later cannot help.
        rivals = [one for one in self.rivals(stay.send, stay.queue) if one is not stay]
        reasons = {
            "deadline": self.is_late(stay),
            "attempts": self.is_exhausted(stay) and doing == "receive",
            "dependency": stay.unmet - here or self._may_have_lost_parent(stay),
            "unique key": stay.row is None and stay.queue.dead is not None and rivals,
        }
        return next((why for why, applies in reasons.items() if applies), "")

    def _why_not(self, body, queue):
        """Name the promise that an unexpected message breaks."""
        stays = [one for one in self.stays if one.send.body == body]
        if any(one.ended_s < one.queue.forgotten_s for one in stays):
            return "erased is unreadable"
        if any(one.end in ("cancelled", "deleted by an operator") for one in stays):
            return "cancelled stays cancelled"
        return "comes back once" if any(one.queue is queue for one in stays) else "nothing appears"

    def _check_arrival(self, stay):
        send, way, row = stay.send, stay.way, stay.row
        self.reached[f"arrival: {way}"] += 1
        if stay.previous is not None and "regions" not in stay.waives and way != "redrive":
            require(stay.previous.queue.confines(stay.queue), "regions", way, f"{stay} has left its regions")
        if stay.end:
            return
        require((row["group"] or "") == send.group, "group", way, f"{stay} has the group {row['group']}")
        label = row["attributes"].get("label", {}).get("value")
        require(label == send.body, "attributes", way, f"{stay} has the label {label}")
        stay.has_key = self.rivals(send, stay.queue) == [stay]


def _find_again(stay, rows):
    if (row := rows.pop(stay.row["number"], None)) is not None:
        stay.row = row
    return row is not None


def _find_new(stay, rows):
    numbers = [number for number, row in rows.items() if row["body"] == stay.send.body]
    stay.row = rows.pop(min(numbers)) if numbers else None
    return bool(numbers)
