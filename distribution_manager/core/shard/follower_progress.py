"""An owner's view of one replica: how much of the owner's log it holds, and how it gets the rest.

Model: a follower is AWAY until it has promised the owner's token. Then it is STREAMING if its log ends as the owner's
does, or PROBING until it has answered one append. It is LEARNING while it copies entries from another node, because the
owner no longer has them. If the link breaks, the follower is AWAY again. Entries need the credit of its node's link.
Source: etcd-io/raft, tracker/progress.go.
"""

from __future__ import annotations

import enum

from distribution_manager.core.cluster.link_credit import LinkCredit

COMPARED_MS, COMPARED_ENTRIES = 2_000, 16
"""A lagging follower's progress is compared with at least so much of the quorum's."""
TRAILING_LAG_SHARE = 1 / 4
TRAILING_SPEED_MIN, TRAILING_SPEED_MAX = 0.9, 1.3
"""It *trails* if it lacks that share of those entries, and has about the quorum's speed. Floods then leave it room, or
it would never catch up. A slower one must not throttle the quorum."""
TRAILING_KEPT_MS = 3_000
TRIAL_MS, REST_MS = 10_000, 40_000
"""If so much time with room has not shortened its lag, it gets none for a while."""


class FollowerState(enum.Enum):
    AWAY = "away"
    """Not linked, or linked and not fenced yet."""
    PROBING = "probing"
    """One append was sent. The next is sent when that one is answered."""
    STREAMING = "streaming"
    LEARNING = "learning"
    """Copying from another node."""


class Follower:
    __slots__ = (
        "_compared", "_rests_until_ms", "_trial", "asked_ms", "commit_sent", "credit", "incarnation", "matched",
        "next_seq", "node", "source", "state",
    )  # fmt: skip

    def __init__(self, node: str, credit: LinkCredit) -> None:
        self.node = node
        self.credit = credit
        self.incarnation = ""
        self.state = FollowerState.AWAY
        self.matched = 0
        """The follower has our log on disk up to this entry."""
        self.next_seq = 1
        """The next entry to send."""
        self.commit_sent = 0
        self.asked_ms = 0
        """When a probe, a Fence or a Learn was last sent. It is repeated if no answer comes."""
        self.source = ("", 0)
        """The node that the follower was last asked to copy from, and ``matched`` at that time."""
        self._compared = 0, 0, 0
        """The arguments of the last ``note_lag`` that counted."""
        self._trial: tuple[int, int] | None = None
        """When it began, and the lag then."""
        self._rests_until_ms = 0

    def note_lag(self, held_seq: int, commit_seq: int, now_ms: int) -> None:
        held_before, commit_before, before_ms = self._compared
        committed = commit_seq - commit_before
        if now_ms - before_ms < COMPARED_MS or committed < COMPARED_ENTRIES:
            return
        self._compared = held_seq, commit_seq, now_ms
        keeps_pace = TRAILING_SPEED_MIN <= (held_seq - held_before) / committed <= TRAILING_SPEED_MAX
        if keeps_pace and min(commit_seq - held_seq, commit_before - held_before) >= TRAILING_LAG_SHARE * committed:
            self._ask_for_room(commit_seq - held_seq, now_ms)

    def _ask_for_room(self, lag: int, now_ms: int) -> None:
        if now_ms < self._rests_until_ms:
            return
        self.credit.trails_until_ms = now_ms + TRAILING_KEPT_MS
        began_ms, lag_before = self._trial = self._trial or (now_ms, lag)
        if now_ms - began_ms >= TRIAL_MS:
            self._trial = None
            if lag >= lag_before and now_ms - began_ms < 2 * TRIAL_MS:  # an older one was of another lag
                self._rests_until_ms = now_ms + REST_MS

    def leave(self) -> None:
        """The link is down, or the replica is quarantined."""
        self.state = FollowerState.AWAY

    def fence(self, now_ms: int) -> None:
        """The node is asked to promise the token, and to say what it holds."""
        self.state = FollowerState.AWAY
        self.asked_ms = now_ms

    def fenced(self, incarnation: str, matched: int) -> None:
        self.incarnation = incarnation
        self.matched = matched
        self.commit_sent = 0

    def probe(self, now_ms: int) -> None:
        self.state = FollowerState.PROBING
        self.asked_ms = now_ms

    def stream(self) -> None:
        self.state = FollowerState.STREAMING

    def learn(self, source: str, now_ms: int) -> None:
        """The follower copies from ``source``; "" if no node has what it lacks."""
        self.state = FollowerState.LEARNING
        self.asked_ms = now_ms
        self.source = (source, self.matched)
