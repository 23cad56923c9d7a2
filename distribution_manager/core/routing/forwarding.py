"""Sends requests to the manager that owns their shard, takes its replies, and recalls what went a way that has failed.

Model: a request goes over the direct link. If that is silent or down, a node relays it, or else a third manager.
During a turn, news from etcd, nodes and owners puts shards and managers in question. When the core is flushed, one
pass over the open requests serves all of them.
Invariant: a request has at most one open Forward. A recalled one is sent again under the same operation id.
Its former Forward stops waiting: an owner that was only slow would offer it a message, which wastes a round trip.
"""

from collections.abc import Callable
from math import inf

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import ManagerProcess
from distribution_manager.core.failover.succession import has_failed
from distribution_manager.core.limits import BRIEF_WAIT_MS, FORWARD_HOPS_MAX, UNREACHED_MS
from distribution_manager.core.link_health.detours import Detours, direct_delay_ms
from distribution_manager.core.manager_messages import Forward, Reply, Verdict, Withdraw
from distribution_manager.core.ownership import Ownership
from distribution_manager.core.request import Request
from distribution_manager.core.routing.deadlines import Deadlines
from distribution_manager.core.routing.nearby_replica import HEARD_MS, NearbyReplicas, catch_up_ms, delivery_timeout_ms
from distribution_manager.core.routing.path import PacedRequest
from distribution_manager.core.routing.unrouted import UnroutedRequests
from shadowq.protocol.commands import Batch, Refused, ShardKey, Watch
from shadowq.protocol.limits import NO_PROGRESS_MS
from shadowq.protocol.link_reports import DOWN_MS

_DONE = Verdict.DONE


class Forwarding:
    def __init__(
        self, env: Environment, ownership: Ownership, unrouted: UnroutedRequests, deadlines: Deadlines
    ) -> None:
        self.detours = Detours(env.links)
        self.relayed_ms: dict[ShardKey, int] = {}
        """When a manager that was not taken for the shard's owner last brought an answer, within NO_PROGRESS_MS."""
        self.shards_in_question: set[ShardKey] = set()
        """Their owners may have changed in this turn."""
        self.managers_in_question: set[str] = set()
        """They may have failed."""
        self._env = env
        self._unrouted = unrouted
        self._deadlines = deadlines
        self._ownership = ownership
        self._nearby = NearbyReplicas(env)
        self._forward_number = 0
        self._forwarded: dict[int, tuple[Request, ManagerProcess]] = {}
        self._recalled: dict[int, tuple[Request, ManagerProcess, int]] = {}
        """Requests that were repeated by another way, under the numbers and with the times of earlier Forwards."""
        self._unlinked_ms: dict[str, int] = {}
        """Since when requests go through a node to each manager to which there is no link."""
        self._relayed = 0
        """How often a relay was looked for. Each time another manager is chosen, since one may not reach the owner."""

    def pass_on(self, request: Request) -> bool:
        """Forward the request to the owner, or to a manager that may reach it. Return False if there is none."""
        owner = self._ownership.next_owner(request.shard) or self._env.directory.epoch_and_owner(request.shard)[1]
        if owner is None or request.hops <= 0 or not self._choose_way(request, owner):
            return False
        request.nearby = self._nearby.choose(request)
        self._forward_number += 1
        request.forwarded = self._forward_number
        request.forwarded_ms = self._env.now.monotonic_ms
        self._forwarded[request.forwarded] = (request, owner)
        wait_ms = max(0, request.wait_until_ms - self._env.now.monotonic_ms)
        if wait_ms > BRIEF_WAIT_MS and not self._may_wait_long(request):
            wait_ms = BRIEF_WAIT_MS
        self._env.send_to_manager(
            request.route or request.forwarded_to,
            Forward(
                request.forwarded,
                request.shard,
                request.session,
                request.counter,
                request.answered_below,
                request.deadline_ms,
                wait_ms,
                request.hops - 1,
                request.region,
                request.command,
                request.repeated,
                max(0, request.expires_ms - self._env.now.monotonic_ms),
                request.key,
                request.origin,
                request.unmetered,
                request.nearby,
            ),
        )
        return True

    def found_no_way(self, request: Request) -> None:
        now_ms = self._env.now.monotonic_ms
        request.unreached_ms = min(request.unreached_ms, now_ms)
        if now_ms - request.unreached_ms >= UNREACHED_MS:
            self._ownership.unreached(request.shard)

    def _may_wait_long(self, request: Request) -> bool:
        """Return whether it goes over a direct link that has answered. Only then is our silence noticed there."""
        link = None if request.route else self._env.links.managers.get(request.forwarded_to)
        return link is not None and link.view is not None

    def _choose_way(self, request: Request, owner: ManagerProcess) -> bool:
        is_healthy = not direct_delay_ms(self._env.links, owner)
        request.forwarded_to, request.route = owner.manager, None if is_healthy else self.detours.route_to(owner)
        has_link, now_ms = is_healthy or self._env.links.reachable(owner), self._env.now.monotonic_ms
        if has_link or request.route:
            request.unreached_ms = inf
        if request.route:
            if not has_link and now_ms - self._unlinked_ms.setdefault(owner.manager, now_ms) >= UNREACHED_MS:
                self._ownership.unreached(request.shard)
            return True
        needs_relay = not is_healthy and request.hops == FORWARD_HOPS_MAX and not self._is_linked(owner)
        if needs_relay and (relay := self._relay_for(owner)):
            request.forwarded_to = relay
            return True
        return has_link

    def _is_linked(self, process: ManagerProcess) -> bool:
        return direct_delay_ms(self._env.links, process) < DOWN_MS

    def _relay_for(self, owner: ManagerProcess) -> str | None:
        """Return a third manager that may reach an owner that we cannot."""
        linked = self._env.links.managers
        names = sorted(name for name, link in linked.items() if name != owner.manager and self._is_linked(link.process))
        self._relayed += 1
        return names[self._relayed % len(names)] if names else None

    def replied(self, message: Reply) -> None:
        """A manager has answered a Forward of ours."""
        entry = self._forwarded.pop(message.request, None)
        if entry is None:
            self._replied_late(message)
            return
        request, owner = entry
        request.forwarded = 0
        if message.verdict is not Verdict.DELEGATED:
            request.visible_ms = inf if message.usable_ms is None else request.forwarded_ms + message.usable_ms
        request.may_find_more = message.may_find_more
        if message.substitute is not None:
            self._nearby.advised(request.shard, message.substitute)
        if message.verdict is Verdict.NOT_OWNER:
            self._env.directory.hint(request.shard, message.epoch, message.owner)
            if request.forwarded_to == owner.manager:
                self._ownership.disowned(request.shard, owner)
                if message.owner != owner:
                    self._env.directory.refute_hint(request.shard, owner)
            else:  # the answer is that of a relay
                self.found_no_way(request)
        elif message.owner == owner or (message.owner and message.verdict in (Verdict.RETRY, _DONE)):
            self._env.directory.hint(request.shard, message.epoch, message.owner)  # it serves before etcd names it
        is_direct = message.owner == owner and request.forwarded_to == owner.manager
        if message.verdict is _DONE and message.owner and not is_direct:
            self.relayed_ms[request.shard] = self._env.now.monotonic_ms
        if message.verdict is not Verdict.DELEGATED:
            request.finish(message.verdict, message.result, message.summary)
        elif isinstance(request, PacedRequest) and not request.is_answered:
            until_ms = self._env.now.monotonic_ms + catch_up_ms(self._env, request, message)
            self._env.later(delivery_timeout_ms(message), lambda: self._missed(request, until_ms))
        else:
            request.finish(_DONE)

    def _missed(self, request: Request, until_ms: int) -> None:
        if request.finished:
            return
        now_ms, link = self._env.now.monotonic_ms, self._env.links.nodes.get(request.nearby)
        if now_ms < until_ms and link is not None and now_ms - link.heard_ms < HEARD_MS:
            self._env.later(min(HEARD_MS, until_ms - now_ms), lambda: self._missed(request, until_ms))
        else:
            self._nearby.missed(request.nearby)
            request.finish(Verdict.RETRY)

    def _replied_late(self, message: Reply) -> None:
        """An operation runs once, so any attempt's success counts. Slow links may outlast every one of them.

        A refusal or an empty receive does not count, since the next attempt may succeed. Nor does a former owner's
        answer: on an asynchronous queue, only the next attempt may survive.
        """
        request, owner, forwarded_ms = self._recalled.pop(message.request, (None, None, 0))
        if request is None or owner != self._env.directory.epoch_and_owner(request.shard)[1]:
            return
        if request.finished or (type(message.result) is Batch and not message.result.messages):
            return
        if message.verdict is Verdict.DONE and type(message.result) is not Refused:
            request.visible_ms = inf if message.usable_ms is None else forwarded_ms + message.usable_ms
            self._forwarded.pop(request.forwarded, None)
            if message.substitute is not None:
                self._nearby.advised(request.shard, message.substitute)
            request.finish(Verdict.DONE, message.result, message.summary)

    # --- taking back -----------------------------------------------------------------------------------------------

    def forget(self, request: Request) -> bool:
        """Expect no Reply to the request any more. Return whether one was expected."""
        return self._forwarded.pop(request.forwarded, None) is not None

    def withdraw(self, request: Request, verdict: Verdict = Verdict.EXPIRED) -> None:
        """The client of this receive has hung up. Unless it is in the log already, it takes no messages."""
        if request.finished:
            return
        if self.forget(request):
            self._env.send_to_manager(request.route or request.forwarded_to, Withdraw(request.forwarded))
        request.finish(verdict)
        self._ownership.wait_ended(request)

    def end_wait(self, request: Request) -> None:
        """The request waits no longer for messages. Unlike a withdrawn one, it gets those that it has just taken."""
        if not self._deadlines.stop_waiting(request, self._env.now.monotonic_ms):
            return
        if request.forwarded not in self._forwarded:
            self._ownership.wait_ended(request)
        elif self._may_wait_long(request):
            self._env.send_to_manager(request.forwarded_to, Withdraw(request.forwarded, only_wait=True))

    def recall(self, manager: str) -> None:
        """The link to a manager is down, or new: repeats what went over it or around it, under the same ids."""
        reachable = self._env.links.reachable
        self._unlinked_ms.pop(manager, None)
        self._recall(
            lambda request, owner: (
                not request.route and (manager in (request.forwarded_to, owner.manager) or not reachable(owner))
            )
        )

    def review_ways(self) -> None:
        """Repeat what went over a route that has failed, or over a silent link to which there is an alternative."""
        links = self._env.links.managers
        failed = self.detours.review()
        silent = {name for name, link in links.items() if not self._is_linked(link.process)}

        def is_stuck(request: Request, owner: ManagerProcess) -> bool:
            if request.route or request.forwarded_to not in silent:
                return request.route in failed
            has_relay = request.hops == FORWARD_HOPS_MAX and len(silent) < len(links)
            return has_relay or self.detours.route_to(owner) is not None

        if failed or silent:
            self._recall(is_stuck)
            self._unrouted.reconsider_all()

    def review_owners(self) -> None:
        """Recall requests from former owners, but only if their shard, or the manager that got them, is in question."""
        directory, shards, managers = self._env.directory, self.shards_in_question, self.managers_in_question
        self.shards_in_question, self.managers_in_question = set(), set()

        def is_former(shard: ShardKey, asked: ManagerProcess) -> bool:
            known = directory.shards.get(shard) if shard in shards or asked.manager in managers else None
            if known is None:
                return False
            replaced = shard in shards and asked != directory.epoch_and_owner(shard)[1]
            return replaced or has_failed(self._env, shard, known[0], asked)

        self.recall_from(is_former)

    def recall_from(self, is_former: Callable[[ShardKey, ManagerProcess], bool]) -> None:
        """Repeat what was forwarded to a shard's former owner. One call should cover all shards that have changed."""
        self._recall(lambda request, asked: is_former(request.shard, asked))
        self._unrouted.reconsider_all()

    def _recall(self, concerned: Callable[[Request, ManagerProcess], bool]) -> None:
        numbers = [number for number, (request, owner) in self._forwarded.items() if concerned(request, owner)]
        for number in numbers:
            request, owner = self._forwarded.pop(number)
            if self._may_wait_long(request) and request.wait_until_ms > self._env.now.monotonic_ms:
                self._env.send_to_manager(request.forwarded_to, Withdraw(number, only_wait=True))
            request.forwarded, request.repeated = 0, True
            self._unrouted.retries.reorder()
            if type(request.command) is not Watch:
                self._recalled[number] = request, owner, request.forwarded_ms
            if isinstance(request, PacedRequest) or request.finished or not self._ownership.own(request):
                request.finish(Verdict.RETRY)

    def sweep(self) -> None:
        now_ms = self._env.now.monotonic_ms
        self.relayed_ms = {shard: at_ms for shard, at_ms in self.relayed_ms.items() if now_ms - at_ms < NO_PROGRESS_MS}
        self._recalled = {number: entry for number, entry in self._recalled.items() if not entry[0].finished}
        self._nearby.sweep()
