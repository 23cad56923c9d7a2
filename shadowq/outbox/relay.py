"""The relay: threads that send an outbox's rows for as long as their process runs.

Model: the relay with the lease (lease.py) *leads*. It finds rows (arrivals.py), hands them to their destinations' lanes
(lanes.py), and reports to the cluster. It looks less often the longer it has found nothing, and sleeps (sleep.py). The
other relays watch the lease, and try open batches that are overdue. Whoever gets such a batch through takes the lease,
since its holder may lack a right or a route.
Invariant: whatever costs more in a large or bloated table takes only a small share of the time.
"""

import contextlib
import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from shadowq.outbox.arrivals import Arrivals
from shadowq.outbox.binding import Binding, Sender, log
from shadowq.outbox.database import SILENCE_S, Database, OutboxError
from shadowq.outbox.lane_pool import LanePool
from shadowq.outbox.lanes import Lane
from shadowq.outbox.lease import BUSY, OVERDUE_S, SWEEPING, Lease
from shadowq.outbox.schema import HELD
from shadowq.outbox.session import LockedError, Session
from shadowq.outbox.sleep import Sleep
from shadowq.outbox.streams import RETRY_S_MAX, Stream, open_batches
from shadowq.outbox.survey import ReadOnlyError, SetAside, check_tables, report_of, set_aside
from shadowq.protocol.errors import ShadowQError
from shadowq.protocol.relaying import REPORT_S

TICK_S: Final = 1.0
POLL_S_MIN, POLL_S_MAX, ASLEEP_POLL_S_MAX, POLL_SHARE = 0.005, 0.1, 1.0, 0.1
"""Between looks, the leader pauses for this share of the time since it last found a row, within these bounds."""
SLEEP_AFTER_S: Final = 0.2
LOOK_REST_FACTOR, SWEEP_REST_FACTOR = 10, 50
"""After a look that has found nothing, or a sweep, the next one waits for this many times as long as it took."""
REST_S_MAX: Final = 60.0
NAP_S, SHARED_NAP_S = 0.05, 0.01
"""The leader waits in steps of this length, or of the second while other threads need the connection."""
PATIENCE_S_MAX: Final = 600
"""Each time that a sweep fails by its deadline, the next one gets twice the time, up to this."""
STANDBY_S: Final = 30.0
"""A relay connects to a standby again after this time, since its address may lead to the primary by then."""
LOCKED_S_MAX: Final = 2.0
"""``relay_now`` waits so long for rows that another relay has locked."""
WARNING_S: Final = 60.0


@contextlib.contextmanager
def relaying(databases: Iterable[Database], send: Sender) -> Iterator[None]:
    """Relay in the background during the block."""
    relays = [Relay(database, send) for database in databases if database.is_busy is None]
    try:
        yield
    finally:
        for relay in relays:
            relay.stop()


class Relay:
    """It starts at once, and goes on through any outage of the database or the cluster.

    A relay ``for_test`` sends every row to its server, whatever cluster the database has fed before.
    """

    def __init__(self, database: Database, send: Sender, *, for_test: bool = False) -> None:
        self.session = Session(database)
        self.binding = Binding(self.session, send, for_test=for_test)
        self.lease = Lease(self.session, self.binding)
        self.stopping = threading.Event()
        self.sweep_took_s = 0.0
        self._errand: threading.Thread | None = None
        self._has_resent = False
        self._greet_at_s = self._resend_at_s = self._reconnect_at_s = 0.0
        self._warned_s: dict[str, float] = {}
        self._thread = threading.Thread(target=self._run, name="shadowq-relay", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Another relay finishes the batches that are still under way."""
        self.stopping.set()
        self._thread.join(2 * TICK_S)

    def _run(self) -> None:
        checked = None
        with self.session as session:
            while not self.stopping.is_set():
                try:
                    if checked != session.generation:
                        check_tables(session)
                        checked = session.generation
                    self._follow()
                except ReadOnlyError as error:
                    self._wait_at_standby(error)
                except OutboxError as error:
                    checked = None
                    self.warn("the database", error)
                self.stopping.wait(TICK_S * random.uniform(0.8, 1.2))

    def _wait_at_standby(self, error: ReadOnlyError) -> None:
        if not self._reconnect_at_s:
            log.info("%s", error)
        if (now_s := time.monotonic()) >= self._reconnect_at_s:
            self._reconnect_at_s = now_s + STANDBY_S
            self.session.disconnect()

    def _follow(self) -> None:
        standing, now_s = self.lease.standing(), time.monotonic()
        has_resent, self._has_resent = self._has_resent, False
        if (standing.is_free or has_resent) and not self.binding.is_refused:
            fingerprint = check_tables(self.session)
            if self.lease.take(standing.holder):
                self._lead(fingerprint)
        elif not self.binding.is_known and now_s >= self._greet_at_s:
            self._greet_at_s = now_s + REPORT_S / 2
            self.run_errand(self.binding.bound)
        elif standing.is_busy and self.binding.is_known and now_s >= self._resend_at_s:
            overdue = open_batches(self.session, OVERDUE_S)
            self._resend_at_s = now_s + SWEEP_REST_FACTOR * (time.monotonic() - now_s)
            if overdue:
                self.run_errand(partial(self._resend, random.choice(overdue)))

    def _resend(self, destination: str) -> None:
        stream = Stream(self.session, self.binding, destination)
        self._has_resent = stream.is_open() and stream.resend(OVERDUE_S) is not None

    def _lead(self, fingerprint: int) -> None:
        """Lead for one term. Disconnecting afterwards releases the lock of its sleep."""
        pool = LanePool(partial(Lane, self.session, self.binding), self.warn)
        try:
            _Leader(self, pool, fingerprint).run()
            pool.stop(TICK_S)
            self.lease.release()
        finally:
            pool.stop(0)
            self.session.disconnect()

    @property
    def has_errand(self) -> bool:
        return self._errand is not None and self._errand.is_alive()

    def run_errand(self, call: Callable[[], object]) -> None:
        """Call the cluster in another thread, unless the last such call is still under way."""

        def run() -> None:
            try:
                call()
            except ShadowQError as error:
                self.warn("the cluster", error)

        if not self.has_errand:
            self._errand = threading.Thread(target=run, name="shadowq-relay-errand", daemon=True)
            self._errand.start()

    def warn(self, subject: str, error: Exception) -> None:
        now_s = time.monotonic()
        self._warned_s = {name: at_s for name, at_s in self._warned_s.copy().items() if now_s - at_s < WARNING_S}
        if subject not in self._warned_s and not self.stopping.is_set():
            self._warned_s[subject] = now_s
            log.warning("the outbox waits for %s, and keeps trying: %s", subject, error)


class _Leader:
    """One term of a relay as the leader. It ends with its connection, since the next may find another database."""

    def __init__(self, relay: Relay, pool: LanePool, fingerprint: int) -> None:
        self._relay, self._session, self._pool, self._fingerprint = relay, relay.session, pool, fingerprint
        self._generation = relay.session.generation
        self._arrivals, self._sleep = Arrivals(relay.session), Sleep(relay.session)
        self._found_s = self._walked_s = time.monotonic()
        self._look_at_s = self._renew_at_s = self._report_at_s = self._swept_s = 0.0
        self._aside: dict[str, SetAside] = {}

    def run(self) -> None:
        relay, pool, arrivals = self._relay, self._pool, self._arrivals
        self._sweep()
        while not (relay.stopping.is_set() or relay.binding.is_refused):
            if self._session.generation != self._generation:
                raise OutboxError(f"outbox {self._session.database.name}: the connection was lost")
            if (now_s := time.monotonic()) >= self._look_at_s:
                self._look()
            pool.dispatch()
            if now_s >= self._renew_at_s:
                self._renew_at_s = now_s + TICK_S
                if not relay.lease.renew(BUSY if pool.has_work or arrivals.writers else arrivals.seen):
                    return
            if now_s >= self._swept_s + self._sweep_rest_s():
                self._sweep()
            if now_s >= self._report_at_s:
                self._report_at_s = now_s + REPORT_S
                relay.run_errand(lambda: (relay.binding.bound(), relay.binding.ask(self._report)))
            self._pause()

    def _look(self) -> None:
        began_s = time.monotonic()
        if found := self._arrivals.look():
            for destination, (first, last) in found.items():
                self._pool.wake(destination, first, last)
            self._pool.dispatch()
            self._sleep.end()
            self._found_s = began_s
        now_s = time.monotonic()
        idle_s, most_s = now_s - self._found_s, ASLEEP_POLL_S_MAX if self._sleep.is_asleep else POLL_S_MAX
        rest_s = 0 if found else min(LOOK_REST_FACTOR * (now_s - began_s), REST_S_MAX)
        pause_s = max(POLL_S_MIN, min(POLL_SHARE * idle_s, most_s), rest_s)
        self._look_at_s = 0 if idle_s >= SLEEP_AFTER_S and self._sleep.begin() else now_s + pause_s

    def _pause(self) -> None:
        """To wait for a notification takes the connection, so that must not hold up other threads."""
        is_shared = self._pool.is_running or self._relay.has_errand
        pause_s = min(max(self._look_at_s - time.monotonic(), 0), SHARED_NAP_S if is_shared else NAP_S)
        if is_shared or not self._sleep.is_asleep:
            self._relay.stopping.wait(pause_s)
        if self._sleep.is_asleep and self._session.is_notified(0 if is_shared else pause_s):
            self._look_at_s = 0

    def _sweep_rest_s(self) -> float:
        """Only a sweep notices that a refused row is due."""
        wanted_s = min(self._swept_s - self._found_s, REPORT_S / 2 if self._report.refused else REPORT_S)
        return min(max(wanted_s, TICK_S, SWEEP_REST_FACTOR * self._relay.sweep_took_s), REST_S_MAX)

    def _sweep(self) -> None:
        relay, session, began_s = self._relay, self._session, time.monotonic()
        if check_tables(session) != self._fingerprint:
            raise OutboxError(f"outbox {session.database.name}: it was restored or restarted, so the relay begins anew")
        if relay.sweep_took_s > TICK_S:
            relay.lease.renew(SWEEPING)
        try:
            with session.patient(min(max(2 * relay.sweep_took_s, SILENCE_S), PATIENCE_S_MAX)):
                began_s = time.monotonic()
                ready, aside, overdue = self._arrivals.sweep(), set_aside(session), open_batches(session, OVERDUE_S)
                self._report = report_of(session, aside)
        finally:
            self._swept_s = time.monotonic()
            relay.sweep_took_s = self._swept_s - began_s
        if began_s - self._walked_s >= RETRY_S_MAX:
            self._walked_s, self._aside = began_s, {}
            self._pool.forget_idle()
        changed = {name for name, one in aside.items() if one.rows and (one.is_due or one != self._aside.get(name))}
        seen, self._aside = self._arrivals.seen, aside
        for destination in {*ready, *changed, *overdue}:
            lane = self._pool.wake(destination, *ready.get(destination, (seen + 1, seen)))
            if destination in changed:
                lane.wants_walk = True
            if destination in overdue:
                lane.may_be_open = True


def relay_now(database: Database, send: Sender, *, for_test: bool = False) -> bool:
    """Send all that can be sent, in this thread, and return whether any rows had waited. Raises OutboxError."""
    with Session(database) as session:
        count, binding, arrivals = (
            "SELECT count(*) FROM shadowq_outbox",
            Binding(session, send, for_test=for_test),
            Arrivals(session),
        )
        before, aside = session.rows(count), set_aside(session)
        if any(one.rows for one in aside.values()):
            session.change(f"""UPDATE shadowq_outbox SET retry_at = 0
                WHERE id IN (SELECT id FROM shadowq_outbox WHERE retry_at < {HELD} {{skip_locked}})""")
        ready = arrivals.sweep()
        for destination in {*ready, *aside, *open_batches(session, 0)}:
            lane = Lane(session, binding, destination)
            lane.offer(*ready.get(destination, (arrivals.seen + 1, arrivals.seen)))
            try:
                _send_all(lane)
            except OutboxError:
                raise
            except ShadowQError as error:
                log.warning("the outbox waits for %s: %s", destination, error)
        return before != session.rows(count)


def _send_all(lane: Lane) -> None:
    """It runs twice, since the first pass may set rows aside. It retries while another relay locks them."""
    until_s = time.monotonic() + LOCKED_S_MAX
    for _ in range(2):
        lane.wants_walk = True
        while lane.has_work:
            try:
                if not lane.step(0) and lane.is_full:
                    return
            except LockedError:
                if time.monotonic() > until_s:
                    raise
                time.sleep(POLL_S_MIN)
