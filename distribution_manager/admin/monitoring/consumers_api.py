"""``GET /admin/consumers`` and ``/admin/troubles``: who consumes a queue, and which queues are in trouble.

Model: the manager that is asked collects the Signs of some queues from all managers, and queue_trouble.py judges them.
To find the queues in trouble, it first asks each manager which queues look troubled by its own counts alone.
Invariants: it costs nothing while nobody asks. An answer's size does not grow with the number of queues, and with many
of them the searches become rarer. A notice names each manager whose consumers are not known.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Iterable
from itertools import chain, zip_longest
from typing import Final, get_args

from distribution_manager.admin.handlers import AdminContext, Handlers, refuse_topic
from distribution_manager.admin.monitoring.activity import NAMED_MAX, SEARCHED_QUEUES_PER_SECOND, named_queues
from distribution_manager.admin.monitoring.queue_trouble import TroubleRules, added
from distribution_manager.admin.route_dispatch import Call, handles
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.keeper_queues import is_keeper
from distribution_manager.core.queue_config.pause_attributes import pause_of
from distribution_manager.core.queue_config.queue_attributes import dead_letter_queue
from distribution_manager.service.consumer_registry import LISTED_S, QueueTally
from shadowq.admin import routes
from shadowq.admin.consumers import (
    ConsumerRow,
    OwnSigns,
    QueueConsumers,
    QueueFlow,
    Signs,
    SignsQuery,
    Troubles,
    TroubleState,
)
from shadowq.admin.queues import QueueQuery
from shadowq.admin.traffic import ActivityQuery
from shadowq.runtime.slices import one_by_one
from shadowq.telemetry.logs import printable

MANAGER_SECONDS_MAX: Final = 3.0
SEARCH_SECONDS_MAX: Final = MANAGER_SECONDS_MAX - 1.0
"""If a search takes longer, the answer uses the previous search's result."""
SUSPECTS_MAX: Final = NAMED_MAX
"""At most this many queues are reported as paused, as failing, and as without a consumer. The names of the last two
kinds must fit into one URL."""


class ConsumersApi(Handlers):
    """``absent_s``: how long messages may wait without a consumer."""

    def __init__(self, context: AdminContext, absent_s: float) -> None:
        super().__init__(context)
        self._registry = context.queues.consumers
        self._absent_s = absent_s
        self._searching: asyncio.Task[None] | None = None
        self._next_search_s = 0.0
        self._paused: list[str] = []
        self._suspects: list[list[str]] = [[], []]
        self._dead_letter_queues = Counter[str]()
        """How many queues send their dead letters to each."""

    @handles(routes.CONSUMERS)
    async def _consumers(self, call: Call[QueueQuery]) -> QueueConsumers:
        refuse_topic(call.query["queue"])
        queue = self._known_queue(call.query["queue"])
        reports = await self._ask_all({"queues": queue.name, "consumers": True})
        rows = [row for report in reports.values() if report for row in report["consumers"]]
        rows.sort(key=lambda row: (row["idle_s"], row["name"], row["address"]))
        crowded = (name for name, report in reports.items() if report and report["has_unlisted"])
        notices = self._notices(reports) + [f"{name} has more consumers than it can list" for name in crowded]
        return {**self._flow(queue, reports), "consumers": rows, "notices": notices}

    @handles(routes.TROUBLES)
    async def _troubles(self, call: Call[ActivityQuery]) -> Troubles:
        return await self.troubles(named_queues(call.query.get("queues", "")))

    async def troubles(self, named: list[str]) -> Troubles:
        reports = await self._ask_all({"suspects": True})
        kinds = zip(*(report["suspects"] for report in reports.values() if report), strict=True)
        failing, waiting = (list(dict.fromkeys(filter(None, chain(*zip_longest(*lists))))) for lists in kinds)
        asked = self._existing([*failing[:SUSPECTS_MAX], *waiting[:SUSPECTS_MAX], *named])
        reports = await self._ask_all({"queues": ",".join(queue.name for queue in asked)}) if asked else reports
        queues = self._existing([*(queue.name for queue in asked), *self._paused[:SUSPECTS_MAX]])
        flows = [flow for queue in queues if (flow := self._flow(queue, reports))["trouble"] or queue.name in named]
        flows.sort(key=_urgency)
        more = max(map(len, (failing, waiting, self._paused))) > SUSPECTS_MAX and any(one["trouble"] for one in flows)
        return {"queues": flows, "more": more, "notices": self._notices(reports)}

    async def flows(self, queues: list[QueueMetadata]) -> list[QueueFlow]:
        reports = await self._ask_all({"queues": ",".join(queue.name for queue in queues)})
        return [self._flow(queue, reports) for queue in queues]

    def is_shared(self, dead_letter_queue: str) -> bool:
        return self._dead_letter_queues[dead_letter_queue] > 1

    async def _ask_all(self, query: SignsQuery) -> dict[str, OwnSigns | None]:
        """Returns each manager's report, or None if it gave none. One that etcd lacks may have consumers, too."""
        me, request = self._core.config.manager, routes.OWN_SIGNS(query)
        others = {name: record.address for name, record in self._core.directory.managers.items() if name != me}
        asked = asyncio.gather(*(self._ask_manager(one, request, MANAGER_SECONDS_MAX) for one in others.values()))
        reports, _ = await asyncio.gather(asked, self._search_if_due())
        unknown = dict.fromkeys(self._core.etcd_split.strangers().values())
        return unknown | dict(zip(others, reports, strict=True)) | {me: self._report(query)}

    def _flow(self, queue: QueueMetadata, reports: dict[str, OwnSigns | None]) -> QueueFlow:
        signs = [
            report["queues"][queue.name] for report in reports.values() if report and queue.name in report["queues"]
        ]
        judge = self._judge(min(report["watched_s"] if report else 0.0 for report in reports.values()))
        trouble = judge.trouble(queue, signs, takes_dead_letters=queue.name in self._dead_letter_queues)
        return {"name": queue.name, "trouble": trouble, "per_second": added(one["per_second"] for one in signs)}

    def _judge(self, watched_s: float) -> TroubleRules:
        return TroubleRules(self._registry.window_s, self._absent_s, watched_s, self._queues.unix_ms)

    def _notices(self, reports: dict[str, OwnSigns | None]) -> list[str]:
        watched_s, newest = min((report["watched_s"], name) for name, report in reports.items() if report)
        since_s = self._registry.clock() - self._absent_s
        missing = {name for name, at_s in self._registry.departed.items() if at_s > since_s}
        missing |= {name for name, report in reports.items() if not report}
        notices = [f"the consumers of {name} are missing: it is away" for name in sorted(missing)]
        if watched_s < self._absent_s and not missing:
            notices.append(f"{newest} knows only the consumers of the last {watched_s:.0f} s")
        return notices

    # --- what this manager knows -----------------------------------------------------------------------------------

    @handles(routes.OWN_SIGNS)
    async def _own(self, call: Call[SignsQuery]) -> OwnSigns:
        if call.query.get("suspects"):
            await self._search_if_due()
        return self._report(call.query)

    def _report(self, query: SignsQuery) -> OwnSigns:
        self._driver.enter()
        queues, now_s = self._existing(query.get("queues", "").split(",")), self._registry.clock()
        listed = [self._tally(queue) for queue in queues[:1] if query.get("consumers")]
        return {
            "watched_s": self._registry.watched_s,
            "queues": {queue.name: self._signs(queue) for queue in queues},
            "consumers": [row for tally in listed for row in self._rows(tally)],
            "has_unlisted": any(now_s - tally.unlisted_s < self._registry.window_s for tally in listed),
            "suspects": self._suspects if query.get("suspects") else [],
        }

    def _tally(self, queue: QueueMetadata) -> QueueTally:
        return self._registry.queues.get(queue.queue_id) or QueueTally(0.0, math.inf)

    def _rows(self, tally: QueueTally) -> Iterable[ConsumerRow]:
        now_s, config = self._registry.clock(), self._core.config
        for who, consumer in tally.consumers.items():
            key, address, forwarded_for, name, library = map(printable, who)
            rates = consumer.totals(now_s, self._registry.window_s, per_second=True)
            if consumer.idle_s(now_s) <= LISTED_S:
                yield {
                    "key": key,
                    "address": address,
                    "forwarded_for": forwarded_for,
                    "name": name,
                    "library": library,
                    "manager": config.manager,
                    "region": config.region,
                    "polling": consumer.polls > 0,
                    "idle_s": round(consumer.idle_s(now_s), 1),
                    "received_per_s": rates["received"],
                    "deleted_per_s": rates["deleted"],
                }

    def _signs(self, queue: QueueMetadata) -> Signs:
        tally, now_s, window_s = self._tally(queue), self._registry.clock(), self._registry.window_s
        held, waiting, in_flight, oldest_ms = list[int](), 0, 0, 0
        for owner in filter(None, map(self._core.ownership.owners.get, queue.shard_keys)):
            if (leader := owner.leader) is not None and (summary := leader.summary) is not None:
                held.append(summary.held)
                in_flight += summary.in_flight
                if summary.ready > summary.dead_letters:
                    waiting, oldest_ms = waiting + summary.ready, max(oldest_ms, leader.summaries.oldest_age_ms())
                if leader.summaries.is_outdated:
                    self._driver.enter()
                    leader.renew_summary()
        ages = tally.idle_s(now_s), now_s - tally.deleted_at_s, now_s - tally.retried_at_s, now_s - tally.dead_at_s
        idle_s, deleted_ago_s, retried_ago_s, dead_ago_s = (None if age == math.inf else age for age in ages)
        return {
            "counts": tally.totals(now_s, window_s),
            "per_second": tally.totals(now_s, window_s, per_second=True),
            "idle_s": idle_s,
            "deleted_ago_s": deleted_ago_s,
            "retried_ago_s": retried_ago_s,
            "dead_ago_s": dead_ago_s,
            "undeleted": tally.undeleted,
            "break_s": tally.break_s,
            "visit_s": max(0.0, tally.seen_s - tally.back_s),
            "held": sum(held) if held else None,
            "waiting": waiting,
            "in_flight": in_flight,
            "oldest_s": oldest_ms / 1000 - int(queue.attributes.get("DelaySeconds", 0)),
        }

    async def _search_if_due(self) -> None:
        """Those who ask at the same time share a search."""
        if self._searching is None or (self._searching.done() and time.monotonic() >= self._next_search_s):
            self._searching = asyncio.create_task(self._search(), name="troubles")
        await asyncio.wait([self._searching], timeout=SEARCH_SECONDS_MAX)

    def _is_worth_judging(self, queue: QueueMetadata) -> bool:
        """Most queues have neither failures nor old messages."""
        tally = self._registry.queues.get(queue.queue_id)
        if tally is not None and tally.has_failures:
            return True
        owners = filter(None, map(self._core.ownership.owners.get, queue.shard_keys))
        return any(one.leader and one.leader.summaries.oldest_age_ms() >= 1000 * self._absent_s for one in owners)

    async def _search(self) -> None:
        queues, judge = list(self._core.directory.queues.values()), self._judge(math.inf)
        names = [one.name if is_keeper(one.name) else dead_letter_queue(one) async for one in one_by_one(queues)]
        targets = Counter(names)
        paused, failing, waiting = list[str](), list[tuple[float, str]](), list[tuple[float, str]]()
        async for queue in one_by_one(queues):
            if pause_of(queue.attributes, judge.unix_ms):
                paused.append(queue.name)
            elif self._is_worth_judging(queue):
                signs = self._signs(queue)
                trouble = judge.trouble(queue, [signs], takes_dead_letters=queue.name in targets)
                if trouble and trouble["state"] == "no-consumer":
                    waiting.append((-signs["oldest_s"], queue.name))
                elif trouble:
                    failing.append((-signs["counts"]["dead_letters"] - signs["counts"]["retried"], queue.name))
        self._suspects = [[name for _, name in sorted(kind)[: SUSPECTS_MAX + 1]] for kind in (failing, waiting)]
        self._paused, self._dead_letter_queues = sorted(paused), targets
        self._next_search_s = time.monotonic() + len(queues) / SEARCHED_QUEUES_PER_SECOND


def _urgency(flow: QueueFlow) -> tuple[int, str]:
    """Rates are left out, or rows would change places while somebody is about to click one."""
    states = get_args(TroubleState)
    return states.index(flow["trouble"]["state"]) if flow["trouble"] else len(states), flow["name"]
