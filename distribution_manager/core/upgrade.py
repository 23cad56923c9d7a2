"""At which version the cluster works, and how that rises (shadowq/protocol/versions.py).

Model: the cluster's version is the highest that etcd or any node has told this manager. One transaction raises it in
etcd: to NEWEST when an operator finishes an upgrade, and to OLDEST_PEER when all processes of an older cluster have
stopped. An owner logs it with its opening entry, and whenever it rises.
Invariants:
- The version never falls. A restored etcd may have an older one: then the newer one is written back.
- ``env.version`` is never below OLDEST_PEER. So a shard is raised that far before any client's command is applied.
- While the cluster's version is lower, the manager has a ``refusal``. It does not register, use a link, take a shard
  or serve a client, and the raise is its core's only write to etcd.
- It raises such a cluster only if etcd lists no manager, no node answers with an old release, and some node answers
  with this one. An old process that was merely out of reach is refused afterwards, and so commits nothing beside us.
"""

from collections.abc import Collection, Mapping

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import CLUSTER_VERSION_KEY, ClusterVersion, compare_and_swap
from distribution_manager.core.etcd.transactions import ABSENT, Outcome, Transaction
from shadowq.protocol.node_messages import Welcome
from shadowq.protocol.versions import BOTH_WAYS, CLUSTER_IDS, NEWEST, OLDEST_DATA, OLDEST_PEER

ABSENT_NODES_WAIT_MS = 10_000
"""After the last sign of an old process, the raise waits so long for nodes that do not answer. They may be dead."""


class Upgrade:
    def __init__(self, env: Environment) -> None:
        self.old_nodes: Collection[str] = ()
        """The nodes whose links are refused because of their release. The driver's links keep it up to date."""
        self._env = env
        self._learned = OLDEST_DATA
        self._cluster_id = 0
        self._writing = False
        self._old_seen_ms: int | None = None
        env.version = OLDEST_PEER

    @property
    def version(self) -> int:
        """The cluster's. Unlike ``env.version``, it may be below OLDEST_PEER."""
        return max(self._learned, self._recorded()[0])

    @property
    def cluster_id(self) -> int:
        """It is 0 before version 7. A manager remembers it for an etcd that loses it."""
        self._recorded()
        return self._cluster_id

    def record_of(self, version: int) -> ClusterVersion:
        """A cluster without an id takes the random id of this process."""
        cluster_id = (self.cluster_id or self._env.me.process_id) if version >= CLUSTER_IDS else 0
        return ClusterVersion(version=version, cluster_id=cluster_id)

    def learn(self, version: int) -> bool:
        """Note that etcd or a node names this version. Return whether ``env.version`` has risen."""
        self._learned = max(self._learned, version)
        if version <= self._env.version:
            return False
        self._env.version = version
        self._env.links.events.version_risen()
        return True

    def _recorded(self) -> tuple[int, int]:
        """Return the version in etcd, and the mod_revision of its key. Remember the cluster's id."""
        record, revision = self._env.directory.versions.get(CLUSTER_VERSION_KEY, (None, ABSENT))
        self._cluster_id = (record.cluster_id if record else 0) or self._cluster_id
        return (OLDEST_DATA if record is None else record.version), revision

    @property
    def refusal(self) -> str:
        """Why this manager does not serve a cluster of this version; "" if it does, or if etcd has no cluster yet."""
        directory = self._env.directory
        if self.version >= OLDEST_PEER or not (directory.versions or directory.nodes or directory.managers):
            return ""
        if unreadable := directory.unreadable.get(CLUSTER_VERSION_KEY):
            return unreadable.reason
        old = self._old_processes()
        state = f"Old processes: {', '.join(old)}" if old else "This manager waits for the nodes, and then raises it"
        return f"the cluster is at version {self.version}, too old for a rolling upgrade: {BOTH_WAYS}. {state}"

    def _old_processes(self) -> list[str]:
        """Name the old processes that may run. A manager of this release does not register before the raise."""
        return [*sorted(self._env.directory.managers), *sorted(self.old_nodes)]

    def tick(self, parked: Mapping[str, Welcome]) -> None:
        """Write the version into etcd if a lower one is there. A value that cannot be read is left to an operator.

        ``parked``: the nodes that have greeted, but whose links are not used.
        """
        directory = self._env.directory
        if self.refusal:  # The shards tell whether etcd was restored to an old version.
            self.learn(max((welcome.shards_version for welcome in parked.values()), default=OLDEST_DATA))
        is_due = self._old_cluster_has_stopped(parked) if self.refusal else self.version >= OLDEST_PEER
        behind = directory.synchronized and self._recorded()[0] < self._env.version
        if is_due and behind and not self._writing and CLUSTER_VERSION_KEY not in directory.unreadable:
            self._writing = True
            self._env.transact(self._raise_to(self._env.version), self._written)

    def _old_cluster_has_stopped(self, new_nodes: Collection[str]) -> bool:
        now_ms, old = self._env.now.monotonic_ms, self._old_processes()
        if old or self._old_seen_ms is None:
            self._old_seen_ms = now_ms
        has_waited = bool(new_nodes) and now_ms - self._old_seen_ms >= ABSENT_NODES_WAIT_MS
        return not old and (has_waited or all(node in new_nodes for node in self._env.directory.nodes))

    def _written(self, _: Outcome | None) -> None:
        self._writing = False

    def _raise_to(self, version: int) -> Transaction:
        return compare_and_swap(CLUSTER_VERSION_KEY, self._recorded()[1], self.record_of(version))

    def finish(self) -> Transaction:
        """Raises the version to the newest one. To be carried out only if ``obstacles`` finds none."""
        return self._raise_to(NEWEST)

    def obstacles(self) -> list[str]:
        """The processes that do not know the newest version, or may not: a sentence about each."""
        if self.refusal:
            return [self.refusal]
        env = self._env
        found = []
        for node in sorted(env.directory.nodes):
            node_link = env.links.nodes.get(node)
            if node_link is None:
                found.append(f"node {node} is unreachable: start it, or forget it")
            elif node_link.welcome.newest < NEWEST:
                found.append(f"node {node} still runs release {node_link.welcome.release}")
        for manager, record in sorted(env.directory.managers.items()):
            manager_link = env.links.managers.get(manager)
            if manager == env.me.manager:
                continue
            if manager_link is None:
                found.append(f"manager {manager} is unreachable: start it, or wait until its lease has expired")
            elif manager_link.newest < NEWEST:
                found.append(f"manager {manager} still runs release {record.version}")
        return found
