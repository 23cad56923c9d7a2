"""Adds nodes to the cluster and removes them, by writing their records to etcd.

Model: a node announces itself to any manager (``join``), or a manager is configured with the addresses of its region's
nodes (``introduce``). In both cases the manager first asks the node at its address who it is. All managers then connect
to the node. ``forget`` removes a node that will not come back.
Invariant: a node never changes its region. The address in its record is one at which the node has answered.
"""

import asyncio
import contextlib
import http
import logging
from collections.abc import Sequence
from itertools import chain
from typing import Final

import msgspec

from distribution_manager.admin.route_dispatch import Call, Errors, handles
from distribution_manager.config import NAME_PATTERN
from distribution_manager.coordination.interface import Coordination, CoordinationUnavailable
from distribution_manager.coordination.write_guards import transact_guarded
from distribution_manager.core.etcd.records import (
    CLUSTER_VERSION_KEY,
    NodeRecord,
    UnreadableValueError,
    decode_record,
    decode_shard,
    encode_record,
    lost_node_key,
    manager_key,
    node_drain_key,
    node_key,
    queue_id_of,
    region_drain_key,
)
from distribution_manager.core.etcd.transactions import ABSENT, Compare, KeyValue, Put, Remove, Transaction
from distribution_manager.driver import ManagerDriver
from shadowq.admin import routes
from shadowq.admin.placement import NodeQuery
from shadowq.admin.route import Empty
from shadowq.net.peer_http import PeerHttp
from shadowq.protocol.addresses import parse_peer
from shadowq.protocol.answers import decode_json
from shadowq.protocol.commands import encode
from shadowq.protocol.errors import OutcomeUnknownError, ProtocolError, RejectedError, ShadowQError
from shadowq.protocol.joining import IDENTITY_PATH, Announcement, Identity
from shadowq.protocol.recovery import RECOVERED_PATH, given_up_text
from shadowq.protocol.versions import NEWEST, OLDEST_PEER

log = logging.getLogger(__name__)

INTRODUCTION_SECONDS: Final = 0.2
"""How often a manager tries again to reach a node that it is configured with."""
REGISTRATION_SECONDS = 1.0
"""How often it tries again to write the record of such a node."""
VERSION_POLL_SECONDS: Final = 0.05
IDENTITY_SECONDS_MAX: Final = 2.0
FIRST_JOIN_SECONDS_MAX = 35.0
"""A running node announces itself at least every 30 seconds."""
QUEUES_NAMED_MAX: Final = 3
_ERRORS: Final[Errors] = {
    UnreadableValueError: None,
    OutcomeUnknownError: (503, "etcd: {}: try again"),
    RejectedError: (503, "etcd: {}: try again"),
    ShadowQError: (409, "{}"),
}


class RefusedError(ShadowQError):
    """The message says why, and what to do."""


class Nodes:
    """``POST /admin/join``: a node announces itself. ``POST /admin/forget?node=NAME`` removes one."""

    def __init__(
        self,
        driver: ManagerDriver,
        coordination: Coordination,
        peers: PeerHttp,
        cluster: str,
        configured: Sequence[str] = (),
    ) -> None:
        self._configured = configured
        self._driver = driver
        self._core = driver.core
        self._directory = self._core.directory
        self._coordination = coordination
        self._peers = peers
        self._cluster = cluster
        self._greeted: dict[str, asyncio.Event] = {}
        """For each node that this manager is configured with: set when the node says which store it has."""
        driver.on_greeted = self._note_greeting

    @handles(routes.JOIN, {ProtocolError: (400, "invalid node registration: {}"), **_ERRORS})
    async def _join(self, call: Call[Empty]) -> Empty:
        await self.join(routes.JOIN.decode_body(call.body))
        return {}

    @handles(routes.FORGET, _ERRORS)
    async def _forget(self, call: Call[NodeQuery]) -> Empty:
        await self.forget(call.query["node"])
        return {}

    async def wait_for_first_join(self) -> None:
        """On an empty etcd, a manager without configured nodes lets one that joins tell whether the cluster is new."""
        if not self._configured and self._core.upgrade.version < OLDEST_PEER:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_JOIN_SECONDS_MAX):
                    while not self._knows_version():  # noqa: ASYNC110 - the directory has no events
                        await asyncio.sleep(VERSION_POLL_SECONDS)

    async def begin_cluster(self, *addresses: str) -> None:
        """A cluster without nodes and managers is new, and works at the newest version (core/upgrade.py).

        If a configured node, or one at ``addresses``, has logs, only etcd is new: then the version is that of the logs.
        This must precede each record of a node or a manager. Or the cluster would seem to work at version 1.
        """
        etcd = self._coordination
        if self._core.upgrade.version < OLDEST_PEER and await etcd.get(CLUSTER_VERSION_KEY) is None:
            listings = [await etcd.list_prefix(prefix) for prefix in (node_key(""), manager_key(""))]
            if not any(listing.items for listing in listings):
                stores = await asyncio.gather(*map(self._stores_at, {*self._configured, *addresses}))
                used = [one for one in chain(*stores) if one.cluster == self._cluster and one.has_logs]
                number = max((max(OLDEST_PEER, one.shards_version) for one in used), default=NEWEST)
                version = Put(CLUSTER_VERSION_KEY, encode_record(self._core.upgrade.record_of(min(number, NEWEST))))
                await etcd.transact(Transaction([Compare(CLUSTER_VERSION_KEY, ABSENT)], [version]))

    async def _stores_at(self, address: str) -> list[Identity]:
        """Those of the nodes that answer."""
        try:
            targets, _ = await self._peers.resolver.targets(address)
        except OSError, ProtocolError:
            return []
        answers = await asyncio.gather(*map(self._identity_at, targets), return_exceptions=True)
        return [one for one in answers if isinstance(one, Identity)]

    async def join(self, announcement: Announcement) -> bool:
        """Returns whether the node's record has changed. Raises RefusedError, OutcomeUnknownError, RejectedError."""
        wanted, address = announcement.identity, announcement.address
        self._check(wanted, address)
        if self._is_given_up(wanted):
            await self._note_lost(wanted.node, address)
            raise RefusedError(given_up_text(wanted.node))
        if _as_announced(self._directory.nodes.get(wanted.node), announcement):
            return False
        key = node_key(wanted.node)
        found = await self._coordination.get(key)
        known = None if found is None else decode_record(NodeRecord, key, found.value)
        if known is not None and known.region != wanted.region:
            raise RefusedError(
                f"node {wanted.node} belongs to region {known.region}, and a node cannot change its region: "
                "give this one another name with --node and another --data"
            )
        await self._check_place(wanted, address, known)
        fresh = NodeRecord(node=wanted.node, region=wanted.region, address="", incarnation="")
        record = msgspec.structs.replace(
            known or fresh, address=address, incarnation=wanted.incarnation, encrypts=wanted.encrypts
        )
        if not await self._write(record, found):
            raise CoordinationUnavailable(f"node {wanted.node} is being registered by another manager too")
        log.info("node %s of region %s has joined at %s", wanted.node, wanted.region, address)
        return True

    def _is_given_up(self, store: Identity) -> bool:
        newest = self._core.recoveries.newest
        return store.standing.after(newest, store.incarnation, has_logs=store.has_logs).given_up

    async def tell_given_up(self, node: str, address: str) -> Identity:
        """Tells the node at this address that a recovery has given up its store. Raises RefusedError."""
        store = await self._identity_at(address)
        if (store.node, store.cluster) != (node, self._cluster) or not self._is_given_up(store):
            raise RefusedError(f"the store at {address} is not an abandoned store of node {node}")
        if not store.standing.given_up:
            body = encode(self._core.recoveries.newest)
            try:
                await self._peers.ask(address, "POST", RECOVERED_PATH, IDENTITY_SECONDS_MAX, body=body)
            except OSError as error:
                raise RefusedError(f"node {node} does not answer: {error}") from error
        return store

    async def _note_lost(self, node: str, address: str) -> None:
        """A given-up store is no member, and a new one may have its name. Only an export needs its address."""
        store, key = await self.tell_given_up(node, address), lost_node_key(node)
        value = encode_record(
            NodeRecord(node=node, region=store.region, address=address, incarnation=store.incarnation)
        )
        found = await self._coordination.get(key)
        if found is None or found.value != value:
            await self._coordination.transact(Transaction([], [Put(key, value)]))

    async def forget(self, node: str) -> None:
        """Removes the record of a node that will not come back, and the marks that drain it.

        The mark of its region goes with the region's last process: the region may be added again.

        Raises RefusedError, OutcomeUnknownError, RejectedError.
        """
        found = await self._coordination.get(node_key(node))
        if found is None:
            raise RefusedError(f"there is no node {node!r}: see shadowq status")
        if node in self._core.env.links.nodes:
            raise RefusedError(f"node {node} is running: stop it first, or it would join again")
        held = await self._queues_on(node)
        if held:
            named = ", ".join(held[:QUEUES_NAMED_MAX]) + (", ..." if len(held) > QUEUES_NAMED_MAX else "")
            raise RefusedError(
                f"node {node} holds replicas of {len(held)} queues ({named}): move them with: shadowq evacuate {node}"
            )
        compare = Compare(node_key(node), found.mod_revision)
        changes: list[Put | Remove] = [Remove(node_key(node)), Remove(node_drain_key(node))]
        region = decode_record(NodeRecord, found.key, found.value).region
        others = [item.region for name, item in self._directory.nodes.items() if name != node]
        running = {self._core.config.manager, *self._core.env.links.managers}  # a dead one stays registered for a while
        others += [item.region for name, item in self._directory.managers.items() if name in running]
        if region not in others:
            changes.append(Remove(region_drain_key(region)))
        outcome = await transact_guarded(self._coordination, self._directory, Transaction([compare], changes))
        if not outcome.succeeded:
            raise RefusedError(f"node {node} has just registered again: look at shadowq status, and try again")
        log.info("node %s is forgotten", node)

    async def introduce(self, address: str) -> None:
        """Finds out who the nodes at an address are, and keeps their records up to date. Runs until cancelled."""
        introductions: dict[str, asyncio.Task[None]] = {}
        try:
            while True:
                seconds = INTRODUCTION_SECONDS
                with contextlib.suppress(OSError, ProtocolError):
                    targets, seconds = await self._peers.resolver.targets(address)
                    for target in targets:
                        if target not in introductions:
                            introductions[target] = asyncio.create_task(self._introduce(target))
                await asyncio.sleep(seconds)
        finally:
            for task in introductions.values():
                task.cancel()

    async def _introduce(self, address: str) -> None:
        logged = ""
        while True:
            try:
                identity = await self._identity_at(address)
            except RefusedError as error:
                reason = str(error)
            else:
                if identity.cluster == self._cluster:
                    break
                reason = f"the node at {address} belongs to cluster {identity.cluster}, not {self._cluster}"
            if reason != logged:
                logged = reason
                log.warning("cannot register node, retrying: %s", reason)
            await asyncio.sleep(INTRODUCTION_SECONDS)
        while not self._knows_version():  # noqa: ASYNC110 - the directory has no events
            await asyncio.sleep(VERSION_POLL_SECONDS)
        greeted = self._greeted[identity.node] = asyncio.Event()
        self._driver.introduce(identity.node, address)
        while True:
            await self._register(identity.node, address)
            parked = self._core.recoveries.parked.get(identity.node)
            if parked is not None and parked.standing.given_up:
                with contextlib.suppress(ShadowQError):  # as a rule, the recovery has recorded the same address
                    await self._note_lost(identity.node, address)
            await greeted.wait()
            greeted.clear()

    def _knows_version(self) -> bool:
        """Return whether our Hello would name the cluster's version, which tells a node how to write its store."""
        return bool(self._directory.versions or self._directory.nodes or self._directory.managers)

    def _note_greeting(self, node: str) -> None:
        if node in self._greeted:
            self._greeted[node].set()

    async def _register(self, node: str, address: str) -> None:
        """Writes the record of a node that this manager is configured with, if the node is linked.

        A record that cannot be read is not overwritten: the directory logs it.
        """
        while (link := self._core.env.links.nodes.get(node)) is not None:
            welcome = link.welcome
            record = NodeRecord(
                node=node,
                region=welcome.region,
                address=address,
                incarnation=welcome.incarnation,
                encrypts=welcome.encrypts,
            )
            if self._directory.nodes.get(node) == record:
                return
            try:
                found = await self._coordination.get(node_key(node))
                if found is not None:
                    decode_record(NodeRecord, found.key, found.value)
                if await self._write(record, found):
                    return
            except UnreadableValueError:
                await asyncio.sleep(REGISTRATION_SECONDS)
            except (OutcomeUnknownError, RejectedError) as error:
                log.warning("node %s is not registered yet: %s", node, error)
                await asyncio.sleep(REGISTRATION_SECONDS)

    async def _write(self, record: NodeRecord, found: KeyValue | None) -> bool:
        """False if the record in etcd is not the one that was ``found`` any more."""
        await self.begin_cluster(record.address)
        key = node_key(record.node)
        compare = Compare(key, ABSENT if found is None else found.mod_revision)
        outcome = await transact_guarded(
            self._coordination, self._directory, Transaction([compare], [Put(key, encode_record(record))])
        )
        return outcome.succeeded

    # --- checks ----------------------------------------------------------------------------------------------------

    def _check(self, wanted: Identity, address: str) -> None:
        """Raises RefusedError."""
        if wanted.cluster != self._cluster:
            raise RefusedError(
                f"this is cluster {self._cluster}, not {wanted.cluster}: name the right cluster with --cluster"
            )
        for what, name in (("node", wanted.node), ("region", wanted.region)):
            if not NAME_PATTERN.fullmatch(name):
                raise RefusedError(f"{name!r} is not the name of a {what}: see shadowq node --help")
        try:
            parse_peer(address)
        except ValueError as error:
            raise RefusedError(f"advertise: {error}") from error

    async def _check_place(self, wanted: Identity, address: str, known: NodeRecord | None) -> None:
        """Checks that the node is at its address, and that no other process has its name. Raises RefusedError."""
        there = await self._identity_at(address)
        changing = {name: getattr(wanted, name) for name in ("standing", "has_logs", "shards_version")}
        if msgspec.structs.replace(there, **changing) != wanted:
            raise RefusedError(
                f"at {address} is node {there.node} of region {there.region}: give an --advertise address"
            )
        if known is None or known.address == address:
            return
        try:
            other = await self._identity_at(known.address)
        except RefusedError:
            return
        if other.node == wanted.node and other.process_id != wanted.process_id and not self._is_given_up(other):
            raise RefusedError(f"the node at {known.address} has the name {wanted.node}: give another with --node")

    async def _queues_on(self, node: str) -> list[str]:
        """The names of queues with a replica on the node. Reads etcd, because this manager's copy may be old.

        Raises UnreadableValueError if the record of any shard cannot be read.
        """
        shards = await self._coordination.list_prefix("shards/")
        names = set()
        for item in shards.items:
            record = decode_shard(item.key, item.value)
            if any(replica.node == node for replica in record.replicas):
                shard = item.key.removeprefix("shards/")
                queue = self._directory.metadata(shard)
                names.add(queue_id_of(shard) if queue is None else queue.name)
        return sorted(names)

    async def _identity_at(self, address: str) -> Identity:
        """Raises RefusedError if no node with the same secret answers there."""
        try:
            status, body = await self._peers.ask(address, "GET", IDENTITY_PATH, IDENTITY_SECONDS_MAX)
            reason = f"it answers {status}"
            if status == http.HTTPStatus.OK:
                return decode_json(body, Identity)
        except (OSError, ProtocolError) as error:
            reason = str(error)
        raise RefusedError(
            f"this manager cannot reach the node at {address} ({reason}): "
            "check its address (--advertise), and that both have the same secret"
        )


def _as_announced(known: NodeRecord | None, announcement: Announcement) -> bool:
    wanted = announcement.identity
    return known is not None and (known.region, known.address, known.incarnation, known.encrypts) == (
        wanted.region,
        announcement.address,
        wanted.incarnation,
        wanted.encrypts,
    )
