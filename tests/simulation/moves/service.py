"""The real service in this process: a manager with its SQS, SNS and admin APIs and its loops, and a node.

Only this file imports the product. It uses nothing that 0.6.0 lacks, so the test also runs against that release.
"""

import asyncio
import contextlib
import json
import logging
import secrets
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlencode

from aiohttp import web

from distribution_manager.access.access_control import AccessControl
from distribution_manager.access.principals import Principal
from distribution_manager.admin.api import AdminApi
from distribution_manager.admin.handlers import AdminContext
from distribution_manager.admin.monitoring.metrics import Metrics
from distribution_manager.admin.monitoring.readiness import ManagerHealth
from distribution_manager.admin.operation_log.subscription_replays import run_replays
from distribution_manager.admin.queues.messages_api import shown_message
from distribution_manager.admin.replica_inspector import Inspector
from distribution_manager.coordination.memory_etcd import MemoryCluster, MemoryCoordination
from distribution_manager.core.etcd import records
from distribution_manager.core.etcd.transactions import Put, Transaction
from distribution_manager.core.manager import CoreConfig
from distribution_manager.driver import ManagerDriver
from distribution_manager.frontends.http.messages import Headers, HttpRequest
from distribution_manager.frontends.sns.api import SnsApi
from distribution_manager.frontends.sqs.config import SqsConfig
from distribution_manager.frontends.sqs.handler import SqsEndpoint
from distribution_manager.service.keepers import run_keepers
from distribution_manager.service.queue_service import QueueService
from distribution_manager.service.redrive_runner import run_redrives
from shadow_nodes.capacity.disk_and_cpu_meter import DiskSpace
from shadow_nodes.config import NodeSettings
from shadow_nodes.core.node import NodeConfig, NodeCore
from shadow_nodes.group_commit_driver import NodeDriver
from shadow_nodes.history_retention import HistoryRetention
from shadow_nodes.storage.memory import MemoryStore
from shadow_nodes.transfer.catch_up_routes import ReplicaRoutes
from shadowq.net.cluster_secret import ClusterSecret
from shadowq.protocol.browsing import Browse, Cursor, Filter
from shadowq.protocol.ids import SESSION_BITS
from shadowq.protocol.limits import MIB
from shadowq.protocol.versions import NEWEST
from shadowq.runtime.clock import Clock
from shadowq.version import VERSION
from shadowq_dev.cluster import NoMetrics
from shadowq_dev.local_links import LocalLinks
from tests.simulation.bounds import bounds
from tests.simulation.moves.virtual_time import exchange

REGION, ACCOUNT = "here", "000000000000"
CALL_SECONDS_MAX = 60
DISK = DiskSpace(free=1 << 39, total=1 << 40)
NODE = NodeSettings(region=REGION, data=Path("unused"), node="node")
SMALL_BOUNDS = {
    "window_messages": 4,
    "refill_messages": 1,
    "page_messages": 2,
    "page_items": 3,
    "checkpoint_rows": 40,
    "inline_result": 0,
}
"""With these, a few messages are a deep backlog on disk."""
SMALL_BATCHES = ("distribution_manager.admin.operation_log.batches", "distribution_manager.service.browser")
"""These modules then move two messages at a time."""


class RefusedError(Exception):
    """The service has refused a request, with this text."""


class CrashError(Exception):
    """The service has failed, logged an error, or left a request unanswered."""


class _Keys:
    """Stands in for signatures. Every user may do all that no policy denies."""

    def __init__(self):
        self._grants = [records.Grant(actions=("*",), queues=("*",), topics=("*",))]
        self._users = {}

    def authenticate(self, request, service):
        if (user := request.headers["user"]) not in self._users:
            self._users[user] = Principal(user, user.upper(), user, ACCOUNT, self._grants)
        return self._users[user]


class _Errors(logging.Handler):
    def __init__(self, note):
        super().__init__(logging.ERROR)
        self.emit = lambda record: note(self.format(record))


class Service:
    """A context manager. Its methods run the loop until they have their answer, and raise the two errors above."""

    def __init__(self, loop, *, small):
        self._loop, self._failures, self._is_small, self._patches = loop, [], small, contextlib.ExitStack()
        self._store, self._etcd, self._errors = MemoryStore("0" * 16), MemoryCluster(), _Errors(self._failures.append)
        node = records.NodeRecord(node=NODE.node, region=REGION, address=NODE.node, incarnation="0" * 16)
        first = {records.node_key(NODE.node): node, records.CLUSTER_VERSION_KEY: records.ClusterVersion(version=NEWEST)}
        self._etcd.transact(Transaction([], [Put(key, records.encode_record(one)) for key, one in first.items()]))

    def __enter__(self):
        logging.root.addHandler(self._errors)
        if self._is_small:
            self._patches.enter_context(bounds(SMALL_BOUNDS))
            for module in SMALL_BATCHES:
                self._patches.enter_context(patch(f"{module}.MESSAGES_PER_ACCEPT_MAX", 2))
        self._run(self._start())
        return self

    def __exit__(self, *error):
        with self._patches:
            logging.root.removeHandler(self._errors)
            self._loop.run_until_complete(self._stop())

    async def _start(self):
        clock, fail = Clock(self._loop.time), lambda error: self._failures.append(repr(error))
        config = NodeConfig(NODE.node, REGION, "moves", 64 * MIB, VERSION, history_ms=1000 * NODE.log_retained_s)
        self._node = NodeDriver(NodeCore(config, self._store), NoMetrics(), fail, fail, clock=clock)
        retention, node_app = HistoryRetention(self._node, NODE, self, lambda: DISK), web.Application()
        ReplicaRoutes(self._node).add_to(node_app)
        retention.add_to(node_app)

        links, self._coordination = LocalLinks(self._node), MemoryCoordination(self._etcd)
        identity = CoreConfig("manager", secrets.randbits(SESSION_BITS), REGION)
        self._manager = manager = ManagerDriver(identity, "moves", self._coordination, links, clock=clock)
        manager.on_fatal, manager.on_event = lambda: fail("the manager has failed"), lambda event: None
        queues = QueueService(manager, self._coordination, AccessControl(REGION, ACCOUNT, now_s=self._loop.unix_s))
        self._endpoint = SqsEndpoint(queues, SqsConfig(purge_interval_seconds=0), _Keys(), sibling=SnsApi(queues))
        context, admin_app = AdminContext(manager, queues, self, Inspector(manager)), web.Application()
        AdminApi(context, Metrics(manager), ClusterSecret(), dict, ManagerHealth(manager.core)).mount(admin_app)
        admin_app.cleanup_ctx.clear()  # It only watches the regions.

        self._runners = [
            web.AppRunner(app, access_log=None, handler_cancellation=True) for app in (node_app, admin_app)
        ]
        for runner in self._runners:
            await runner.setup()
        await self._coordination.start()
        manager.start()
        await links.connected.wait()
        for work in (retention.run(), run_redrives(queues), run_replays(queues, self), run_keepers(queues)):
            self._loop.create_task(work).add_done_callback(lambda task: task.cancelled() or fail(task.exception()))

    async def _stop(self):
        self._manager.on_fatal = lambda: None
        await self._manager.close()
        await self._node.stop()
        await self._coordination.close()
        others = asyncio.all_tasks() - {asyncio.current_task()}
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)

    async def ask(self, address, method, path, timeout_s, *, body=b"", query=None):
        """The manager asks the node through this."""
        return await exchange(self._runners[0].server, method, f"{path}?{urlencode(query or {})}", body)

    def _run(self, work, seconds=None):
        try:
            return self._loop.run_until_complete(asyncio.wait_for(work, seconds or CALL_SECONDS_MAX))
        except TimeoutError:
            if seconds is None:
                raise CrashError("a request got no answer") from None
            return None
        finally:
            if self._failures:
                raise CrashError(self._failures[0])

    # --- time and faults

    def now(self):
        return self._loop.unix_s()

    def wait(self, seconds):
        """A long wait passes in one jump, and then leaves the service time to do what is due."""
        self._loop.jump(max(0, seconds - 0.3))
        self._run(asyncio.sleep(min(seconds, 0.3)))

    def restart(self, *, checkpoint):
        """Both processes start again, from the node's store and from etcd."""
        if checkpoint:
            self._node.core.room.checkpoint_changed(len(self._node.core.replicas))
        self.wait(0.3)
        self._loop.run_until_complete(self._stop())
        self._run(self._start())

    def version(self, queue):
        """This changes with each entry of the queue's log. It spares the test most listings."""
        replica = self._replica(queue)
        return replica and replica.log.last.seq

    def _replica(self, queue):
        return self._node.core.replicas.get(self._manager.directory.queue(queue).home)

    def listing(self, queue):
        """Return the rows of ``GET /admin/messages``. Asking for them would take 40 % of the test's time."""
        replica, found, cursor = self._replica(queue), [], Cursor()
        if replica is not None and replica.committed.seq < replica.log.last.seq:
            self._run(_applied(replica))
        while replica is not None and cursor is not None:
            page = replica.machine.page(Browse(0, cursor, Filter(), 1_000, True), replica.shard_ms(self._node.now()))
            found, cursor = found + page.found, page.cursor
        return [shown_message(one, bodies=True) for one in found]

    # --- requests

    def sqs(self, action, user="app", **parameters):
        headers = {"x-amz-target": f"AmazonSQS.{action}", "content-type": "application/x-amz-json-1.0", "user": user}
        return json.loads(self._request(headers, json.dumps(parameters)) or "{}")

    def sns(self, action, **parameters):
        """Return the answer's XML."""
        scope = f"AWS4-HMAC-SHA256 Credential=app/20300101/{REGION}/sns/aws4_request, SignedHeaders=host, Signature=0"
        headers = {"authorization": scope, "content-type": "application/x-www-form-urlencoded", "user": "app"}
        return self._request(headers, urlencode({"Action": action, "Version": "2010-03-31", **parameters}))

    def _request(self, headers, body):
        async def call():
            return await self._endpoint.handle(HttpRequest("POST", "/", Headers(headers), body.encode()))

        response = self._run(call())
        return _text_of(response.status, response.body)

    def admin(self, method, path, body=None, *, hang_up_s=None, **query):
        """Return the answer's lines of JSON, or None after hanging up."""
        target = f"/admin/{path}?{urlencode({name: one for name, one in query.items() if one is not None})}"
        data = b"" if body is None else json.dumps(body).encode()
        if (answer := self._run(exchange(self._runners[1].server, method, target, data), hang_up_s)) is None:
            return None
        lines = [json.loads(line) for line in _text_of(*answer).splitlines() if line.strip()]
        if lines[-1].get("type") == "failed":
            raise RefusedError(lines[-1]["text"])
        return lines


async def _applied(replica):
    while replica.committed.seq < replica.log.last.seq:  # noqa: ASYNC110 - the time is virtual
        await asyncio.sleep(0.01)


def _text_of(status, body):
    if status >= 500:
        raise CrashError(f"status {status}: {body.decode()}")
    if status >= 400:
        raise RefusedError(body.decode())
    return body.decode()
