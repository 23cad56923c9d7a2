"""What is wrong with a cluster, and what to do: the judgement of ``shadowq doctor``.

Model: a Look is what all managers report at one moment (admin/monitoring/checkup_api.py), with the status of the queues
as one of them knows it. Each function below looks for one kind of trouble. Two looks are compared, and a finding counts
only if both have it. So what passes by itself, such as a replica that is behind for a moment, is no finding.
During an outage one look has to do. Whether a queue can be used is the verdict of the managers
(core/health/queue_availability.py).
Invariant: a healthy cluster has no findings under a load that it can carry. Each finding names a place, and a way out.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from statistics import median_low
from typing import Final

from shadowq.admin.checkup import OVERLOADED
from shadowq.client.admin import RENEW
from shadowq.now import utc_text
from shadowq.protocol.limits import DELIVERIES_MAX, WAITED_MAX
from shadowq.protocol.link_reports import SILENT, SLOW_DISK, SLOW_LINK
from shadowq.protocol.saturation import LINK
from shadowq.text.tables import first_names
from shadowq_tools import verdict_texts
from shadowq_tools.cli.monitoring import flow_diagnosis, saturation_texts, storage_checks
from shadowq_tools.cli.monitoring.findings import Finding, Look
from shadowq_tools.cli.monitoring.relay_checks import relay_findings
from shadowq_tools.cli.monitoring.upkeep_checks import backup_findings
from shadowq_tools.local_cluster.status import mixed_releases

CLOCK_OFF_MS_MAX: Final = 1_000
CERTIFICATE_DAYS_MIN: Final = 14
WRITES_MIN: Final = 3
"""Fewer writes between two looks say nothing about a disk."""
DAY_S: Final = 86_400
BREAKS_MAX: Final = 3
"""Of the links to one process, in ten minutes. An upgrade restarts a node twice."""
USED_MAX: Final = 0.8
"""The share of its open files, or of its connections, that a process may use."""
REFUSALS_MAX: Final = 10
"""With one error code, in a minute."""
BEHIND_REMEDY: Final = (
    "Stop no other node until it has caught up. Wait if it has just started. Otherwise reduce the load, or check its "
    "links, its disk and its CPU. Floods of sends are slowed down for it meanwhile."
)
NO_VOTE_REMEDY: Final = (
    "Stop no other node until it has copied these queues: shadowq status --wait-s 600. If that makes no progress, "
    "check its log, its disk and its links to the other nodes, and that the queues' owners reach etcd."
)
THROTTLED: Final = "RequestThrottled"
REFUSALS: Final = {
    "SignatureDoesNotMatch": "Give these clients the correct secret access key, or synchronize their clocks.",
    "InvalidClientTokenId": "Their access key is revoked or unknown: give them one that shadowq keys list shows.",
    "AccessDenied": "Give them a key that allows it, or change the queue's Policy.",
    THROTTLED: "Their access key is at its rate or connection limit: use less, or give them a key with a higher limit.",
    OVERLOADED: "A peak exceeded the capacity of the resource that their errors name: see docs/overload.md.",
}
"""What to do, by error code. Unsigned requests are left out: every port scanner sends them."""


def diagnose(before: Look, now: Look) -> list[Finding]:
    """The worst first."""
    lasting = {(finding.kind, finding.where) for check in CHECKS for finding in check(before)}
    slow = list(_slow_disks(before, now))
    lasting -= {("behind", disk.where) for disk in slow}  # the cause says more than its effect
    lasting -= {(SLOW_DISK, disk.where) for disk in slow}  # once is enough
    lasting |= {(finding.kind, finding.where) for finding in (*_verdicts(now), *_overloads(now))}
    found = [finding for check in CHECKS for finding in check(now) if (finding.kind, finding.where) in lasting]
    return [*found, *slow, *flow_diagnosis.troubles(before, now)]


def diagnose_outage(look: Look) -> list[Finding]:
    """Return all findings that one look can tell. It skips late nodes: one that is late once may just have failed."""
    checks = (*CHECKS, flow_diagnosis.held_up)
    return [finding for check in checks if check is not _late_nodes for finding in check(look)]


def limits(look: Look) -> list[Finding]:
    """The limits that are reached, or nearly. Clients wait for them, and no round trip shows that."""
    throttled = (finding for finding in _refused_clients(look) if finding.where in {THROTTLED, OVERLOADED})
    names = {queue["name"] for queue in look.status["queues"]}
    full = (finding for finding in _full_queues(look) if finding.where in names)
    return [*_overloads(look), *_room(look), *full, *_connections(look), *throttled]


# --- processes and links -------------------------------------------------------------------------------------------


def _silent_managers(look: Look) -> Iterator[Finding]:
    heard = {row["name"] for row in look.status["managers"] if row.get("state") == "up"}
    for where, why in look.silent.items():
        remedy = "Start it, or check its log. If it is permanently gone, remove its address from your context."
        if where in heard:
            remedy = "It still answers heartbeats, so it may only be busy: check its CPU and its links, and ask again."
        if RENEW in why:
            remedy = "Do it now: the other regions' certificates may be next."
        yield Finding("manager", where, f"this manager gives no report: {why}", remedy)


def _cut_off_managers(look: Look) -> Iterator[Finding]:
    """If no manager serves, the verdicts say why."""
    reasons = {name: checkup.get("not_serving") for name, checkup in sorted(look.checkups.items())}
    for name, reason in reasons.items():
        if reason and not all(reasons.values()):
            yield Finding("cut-off", name, f"refuses its clients: {reason}", "Point them to another manager.")


def _etcd(look: Look) -> Iterator[Finding]:
    if look.checkups and not look.has_etcd:
        remedy = (
            "Bring a majority of its members back; if they are permanently lost, see docs/disasters.md. Until then "
            "no queue can be created, and not every queue can fail over: do not restart managers."
        )
        yield Finding("etcd", "etcd", "it has no quorum, or does not answer any manager", remedy)
        return
    unheard = defaultdict(list)
    for manager, checkup in sorted(look.checkups.items()):
        for endpoint, serves in checkup["etcd"].items():
            if not serves:
                unheard[endpoint].append(manager)
    for endpoint, managers in unheard.items():
        remedy = "Start it, or check its network. etcd works as long as a majority of its members does."
        yield Finding("etcd-member", endpoint, f"this etcd member does not answer {first_names(managers)}", remedy)


def _split_etcd(look: Look) -> Iterator[Finding]:
    """Managers cannot prove a split if they share no node. Their registries still show it."""
    remedy = 'Keep one etcd cluster: see "Two etcd clusters" in docs/disasters.md.'
    checkups = sorted(look.checkups.items())
    pairs = {(name, other) for name, checkup in checkups for other in checkup.get("foreign_managers", ())}
    if pairs:
        name = min(pairs)[0]
        others = first_names(sorted(other for one, other in pairs if one == name))
        yield Finding("etcd-split", "etcd", f"{name} uses another etcd cluster than {others}", remedy)
    for name, checkup in checkups:
        if foreign := checkup.get("foreign_etcd"):
            problem = f"its etcd endpoints span two clusters: it does not use {first_names(foreign)}"
            yield Finding("etcd-endpoints", name, problem, remedy)
    if not pairs:
        yield from _unregistered_managers(look)


def _unregistered_managers(look: Look) -> Iterator[Finding]:
    """A manager that reports the loss of etcd has a finding of its own."""
    with_etcd = {name: checkup for name, checkup in sorted(look.checkups.items()) if any(checkup["etcd"].values())}
    lacking = defaultdict(list)
    for name, checkup in with_etcd.items():
        running = {*with_etcd, *(one for one in checkup.get("unregistered_managers", ()) if one not in look.checkups)}
        for other in sorted(running - {name, *(one["name"] for one in checkup["managers"])}):
            lacking[other].append(name)
    for name, others in lacking.items():
        problem = f"this manager runs, but is not in the etcd of {first_names(others)}, so it misses their revocations"
        remedy = 'Check its log and its --etcd. If it reaches an etcd, see "Two etcd clusters" in docs/disasters.md.'
        yield Finding("unregistered", name, problem, remedy)


def _full_etcd(look: Look) -> Iterator[Finding]:
    if any(checkup["etcd_full"] for checkup in look.checkups.values()):
        problem = "it has reached its quota and rejects writes: no queue can be created, and not all can fail over"
        remedy = (
            "Do not restart managers. Free space with etcdctl compact and etcdctl defrag, or raise "
            "quota-backend-bytes. Then: etcdctl alarm disarm"
        )
        yield Finding("etcd-full", "etcd", problem, remedy)


def _unsaved_usage(look: Look) -> Iterator[Finding]:
    """An etcd that is away or full has a finding of its own."""
    for manager, checkup in sorted(look.checkups.items()):
        if checkup.get("usage_problem") and any(checkup["etcd"].values()) and not checkup["etcd_full"]:
            remedy = "Fix that before you restart this manager: the counts exist only in its memory. See docs/usage.md."
            yield Finding("usage", manager, f"usage is not saved: {checkup['usage_problem']}", remedy)


def _nodes_away(look: Look) -> Iterator[Finding]:
    """An evacuation needs etcd, and the quorum of each queue."""
    stopped = any(row["state"] == "unavailable" for row in verdict_texts.troubles(look.status))
    given_up = {node["name"] for node in look.status["nodes"] if node.get("given_up")}
    for name, rows in look.nodes.items():
        if name in given_up:
            remedy = f"Save what only it has: shadowq recover --export {name}. Then start it with an empty store."
            yield Finding("given-up", name, "this node is running, but a recovery has abandoned its store", remedy)
        elif not any(row["linked"] for row in rows):
            way_out = "see docs/disasters.md" if stopped or not look.has_etcd else f"shadowq evacuate {name}"
            remedy = f"Start it, or check its log. If it is permanently gone: {way_out}"
            yield Finding("node", name, "no reachable manager has a link to this node", remedy)


def _unsteady(look: Look) -> Iterator[Finding]:
    """A process in a crash loop may be up at every look. Most managers must agree: one may have the fault itself."""
    breaks = defaultdict(list)
    for checkup in look.checkups.values():
        for peer in (*checkup["nodes"], *checkup["managers"]):
            breaks[peer["name"]].append(peer["breaks"])
    for name, counts in breaks.items():
        if (count := median_low(counts)) > BREAKS_MAX:
            problem = f"it is crash-looping, or its network is flapping: {count} times in the last ten minutes"
            remedy = "Check its log and the kernel's: a process that is OOM-killed logs nothing."
            yield Finding("unsteady", name, problem, remedy)


def _links(look: Look) -> Iterator[Finding]:
    """Links that are down though both ends work: most often a firewall or a route between two regions."""
    down = defaultdict(list)
    for manager, checkup in sorted(look.checkups.items()):
        if checkup.get("foreign_managers") and checkup.get("not_serving"):
            continue  # it is isolated, and has given up its links
        for node in checkup["nodes"]:
            if not node["linked"] and any(row["linked"] for row in look.nodes[node["name"]]):
                down[_pair(checkup["region"], node["region"])].append(f"{manager} to {node['name']}")
        for other in checkup["managers"]:
            if not other["linked"] and other["name"] in look.checkups:
                region = look.checkups[other["name"]]["region"]
                down[_pair(checkup["region"], region)].append(f"{manager} to {other['name']}")
    for regions, links in down.items():
        remedy = "Both ends are up. Check routes, firewalls and the MTU: each must reach the other's link address."
        yield Finding("link", regions, f"no link from {first_names(links)}", remedy)


def _impairments(look: Look) -> Iterator[Finding]:
    """Gray failures. Other checks explain silent links and full disks."""
    rows = {(row["cause"], row["where"]): row for row in look.status["impairments"] if row["cause"] != SILENT}
    full = {finding.where for finding in _room(look)}
    for (cause, where), row in rows.items():
        if where not in full:
            yield Finding(cause, where, row["problem"], row["advice"])


def _pair(one: str, other: str) -> str:
    return " - ".join(sorted({one, other}))


def _clocks(look: Look) -> Iterator[Finding]:
    clocks = {name: [checkup["clock_off_ms"]] for name, checkup in look.checkups.items()}
    clocks |= {name: [row["clock_off_ms"] for row in rows if row["linked"]] for name, rows in look.nodes.items()}
    for name, offsets in clocks.items():
        known = [offset for offset in offsets if offset is not None]
        off_ms = min(known, key=abs, default=0)
        if abs(off_ms) > CLOCK_OFF_MS_MAX:
            direction = "ahead of" if off_ms > 0 else "behind"
            problem = f"its clock is {abs(off_ms) / 1000:.0f} s {direction} most others"
            yield Finding("clock", name, problem, "Synchronize it with NTP. ShadowQ keeps working despite clock skew.")


def _releases(look: Look) -> Iterator[Finding]:
    if problem := mixed_releases(look.status):
        remedy = "If no upgrade or rollback is in progress, restart the missed processes with the intended release."
        yield Finding("releases", "cluster", problem, remedy)


# --- machines ------------------------------------------------------------------------------------------------------


def _overloads(look: Look) -> Iterator[Finding]:
    for row in look.status["saturations"]:
        if row["overloaded"]:
            yield Finding("saturated", row["where"], saturation_texts.problem(row), row["advice"])


def _room(look: Look) -> Iterator[Finding]:
    for node in look.status["nodes"]:
        if node.get("short_of"):
            remedy = "Receive and delete messages, or add capacity. Sends resume automatically."
            problem = f"has almost no {node['short_of']} left: its queues refuse sends if a quorum is affected"
            yield Finding("room", node["name"], problem, remedy)


def _shared_databases(look: Look) -> Iterator[Finding]:
    """Nodes of one region may share a server: they never hold the same shard."""
    servers: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for name, process in sorted(look.vitals.items()):
        if "database_server" in process:
            servers[process["database_server"]][name] = process["region"]
    for nodes in servers.values():
        if len(regions := sorted(set(nodes.values()))) > 1:
            problem = f"{first_names(list(nodes))} use the same database server, so their replicas fail together"
            remedy = "Give each region a server of its own: docs/postgresql.md says how to move a node."
            yield Finding("shared-database", " - ".join(regions), problem, remedy)


def _connections(look: Look) -> Iterator[Finding]:
    waiting = {manager for row in look.status["saturations"] for manager in row["managers"]}
    for name, process in look.vitals.items():
        files = process.get("open_files", 0), process.get("open_files_max", 0), "its limit (LimitNOFILE, ulimit -n)"
        connections = process.get("connections", 0), process.get("connections_max", 0), "--connections-max"
        for what, (used, most, setting) in (("open_files", files), ("connections", connections)):
            if 0 < most * USED_MAX < used:
                problem = f"has {used} of at most {most} {what.replace('_', ' ')}: beyond that, nobody can connect"
                remedy = f"Look for a client that leaks connections (ss -tn on that machine), or raise {setting}."
                if name in waiting:
                    remedy = f"Each waiting call holds a connection: relieve what is saturated, or raise {setting}."
                yield Finding(what.replace("_", "-"), name, problem, remedy)


def _slow_disks(before: Look, now: Look) -> Iterator[Finding]:
    """Nearly all writes have to be slow. Where the processor is too busy many are, but some are fast."""
    for name, process in now.vitals.items():
        earlier = before.vitals.get(name, process)
        writes, fast = process["writes"] - earlier["writes"], process["fast_writes"] - earlier["fast_writes"]
        if writes >= WRITES_MIN and fast <= writes / 10:
            problem = f"its disk is slow: {writes - fast} of {writes} writes took longer than 0.25 s"
            remedy = f"Look for what else uses this disk, or give it a faster one. Until then: shadowq drain {name}"
            yield Finding("slow-disk", name, problem, remedy)


def _certificates(look: Look) -> Iterator[Finding]:
    for name, process in look.vitals.items():
        for file, end_s in process["certificates"].items():
            if end_s - look.unix_s < CERTIFICATE_DAYS_MIN * DAY_S:
                verb = "ended" if end_s < look.unix_s else "ends"
                remedy = f"Renew it; {RENEW}. The process reloads the file without dropping connections."
                yield Finding("certificate", name, f"{file} {verb} at {utc_text(int(end_s) * 1000)}", remedy)
        if process["files_refused"]:
            problem = "a changed secret, certificate, keys or roles file is not valid, so nothing new in it is in use"
            yield Finding("file", name, problem, "Its log says which file, and why. Correct that file.")


# --- queues --------------------------------------------------------------------------------------------------------


def _decisions(look: Look) -> Iterator[Finding]:
    for item in look.status["unreadable"]:
        yield Finding("etcd-key", item["key"], item["reason"], "A manager's log has the commands that fix it.")
    if look.status["unlisted"]:
        problem = f"nodes hold {look.status['unlisted']} queues that etcd lacks"
        yield Finding("unlisted", "queues", problem, "To see them and put them back: shadowq restored")


def _verdicts(look: Look) -> Iterator[Finding]:
    for row in verdict_texts.troubles(look.status):
        yield Finding(row["cause"], "queues", verdict_texts.problem(row), row["advice"])


def _storage(look: Look) -> Iterator[Finding]:
    return storage_checks.findings(look.storage)


def _replicas(look: Look) -> Iterator[Finding]:
    """One finding for all queues with the same trouble at the same node."""
    lacking, behind, aside = [], defaultdict(list), defaultdict(list)
    away: set[str] = set()
    without_vote = defaultdict(list)
    for queue in look.status["queues"]:
        for shard in queue["shards"]:
            if shard["missing"] and shard["verdict"]["state"] != "unavailable":
                lacking.append(queue["name"])
            for replica in shard["replicas"]:
                if replica["state"] == "unreachable":
                    away.add(replica["node"])
                elif replica["state"] == "quarantined":
                    aside[replica["node"]].append(queue["name"])
                elif replica["node"] in shard["without_vote"] and shard["verdict"]["state"] != "unavailable":
                    without_vote[replica["node"]].append(queue["name"])
                elif replica.get("behind"):
                    behind[replica["node"]].append(queue["name"])
    if lacking:
        back = f"Bring the unreachable nodes back ({first_names(sorted(away))}), or start one"
        remedy = f"{back if away else 'Start a node with an empty store'} in a region where these queues have none."
        verb = "lack" if len(set(lacking)) > 1 else "lacks"
        yield Finding("replica-away", "queues", f"{_queues(lacking)} {verb} a replica", remedy)
    for node, queues in aside.items():
        remedy = "Its log says why. Copy its data directory before you do anything: see docs/troubleshooting.md."
        yield Finding("quarantined", node, f"has quarantined its replica of {_queues(queues)}", remedy)
    for node, queues in without_vote.items():
        problem = f"has no vote yet in {_queues(queues)}, since its store is new or was rolled back"
        yield Finding("no-vote", node, problem, NO_VOTE_REMEDY)
    for node, queues in behind.items():
        yield Finding("behind", node, f"is behind in {_queues(queues)}", BEHIND_REMEDY)


def _forbidden_regions(look: Look) -> Iterator[Finding]:
    held = defaultdict(list)
    for queue in look.status["queues"]:
        for node in queue["forbidden_nodes"]:
            held[node].append(queue["name"])
    for node, queues in held.items():
        remedy = (
            "`shadowq explain QUEUE` says which. The data moves, and is erased here, once this node is up and an "
            "allowed one has room. Or give a node without a key an --encryption-key-file."
        )
        problem = f"may hold data of {_queues(queues)} outside AllowedRegions, or without the encryption asked for"
        yield Finding("allowed-regions", node, problem, remedy)


def _late_nodes(look: Look) -> Iterator[Finding]:
    """A node that is far behind cannot say so: on its link, the question waits behind the entries."""
    reporting, late = set(), defaultdict(list)
    for queue in look.status["queues"]:
        for shard in queue["shards"]:
            for replica in shard["replicas"]:
                if replica["applied_seq"] is not None:
                    reporting.add(replica["node"])
                elif any(other["applied_seq"] for other in shard["replicas"]):
                    late[replica["node"]].append(queue["name"])
    for node in look.status["nodes"]:
        name = node["name"]
        if name in late and name not in reporting and node.get("state") == "up" and not _has_slow_link(look, name):
            problem = f"is behind in {_queues(late[name])}: it has a link, but reports no replica in time"
            yield Finding("behind", name, problem, BEHIND_REMEDY)


def _has_slow_link(look: Look, node: str) -> bool:
    """Return whether a link of the node's region has a finding, which explains a late report."""
    regions = {name: process["region"] for name, process in look.checkups.items()}
    regions |= {name: rows[0]["region"] for name, rows in look.nodes.items()}
    full = (row["where"] for row in look.status["saturations"] if row["resource"] == LINK and row["overloaded"])
    ends = [regions.get(end, end) for link in full for end in link.split(" to ")]
    ends += [end for one in _impairments(look) if one.kind == SLOW_LINK for end in one.where.split(" - ")]
    return regions.get(node) in ends


def _consumers(look: Look) -> Iterator[Finding]:
    """What all replicas in reach agree on."""
    waiting = []
    for queue in look.status["queues"]:
        for shard in queue["shards"]:
            reports = [replica for replica in shard["replicas"] if "waited" in replica]
            deliveries = min((replica["deliveries"] for replica in reports), default=0)
            if deliveries >= DELIVERIES_MAX and queue["name"] not in look.paused:
                problem = f"possible poison message: it was received {deliveries} times, and never deleted"
                remedy = f"To see which one: shadowq log {queue['name']} --since 15m. A RedrivePolicy dead-letters it."
                yield Finding("poison", queue["name"], problem, remedy)
            if min((replica["waited"] for replica in reports), default=0) >= WAITED_MAX:
                waiting.append(queue["name"])
    if waiting:
        problem = f"{_queues(waiting)}: the oldest messages will soon be deleted, since their retention period ends"
        remedy = (
            f"{_to_consume(look, waiting)}, or raise MessageRetentionPeriod. "
            "If nobody needs the messages, purge the queue."
        )
        yield Finding("starving", "queues", problem, remedy)


def _to_consume(look: Look, queues: list[str]) -> str:
    if not (paused := sorted(look.paused.intersection(queues))):
        return "Start consumers"
    return f"Resume {_queues(paused)} with shadowq unpause" + ", start consumers" * (not look.paused.issuperset(queues))


def _dead_letter_queues(look: Look) -> Iterator[Finding]:
    sources = defaultdict(list)
    for queue in look.status["queues"]:
        if missing := queue["missing_dead_letter_queue"]:
            sources[missing].append(queue["name"])
    for name, queues in sources.items():
        problem = f"this dead-letter queue of {_queues(queues)} does not exist: failed messages cannot be dead-lettered"
        yield Finding("dead-letter-queue", name, problem, "Create it again, or change the RedrivePolicy.")


def _refused_clients(look: Look) -> Iterator[Finding]:
    refused: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for checkup in look.checkups.values():
        for row in checkup["refused"]:
            refused[row["code"]][row["client"]] += row["requests"]
    for code, remedy in REFUSALS.items():
        if (count := refused[code].total()) > REFUSALS_MAX:
            clients = [client for client, _ in refused[code].most_common()]
            problem = f"at least {count} requests from {first_names(clients)} were refused in the last minute"
            yield Finding("refused", code, problem, f"{remedy} To see them: shadowq log --errors --client {clients[0]}")


def _full_queues(look: Look) -> Iterator[Finding]:
    refused: Counter[str] = Counter()
    for checkup in look.checkups.values():
        refused.update(checkup.get("full_queues", {}))
    for name, count in refused.most_common():
        problem = f"this queue has reached its size limit: {count} sends were refused in the last minute"
        remedy = (
            "Without a limit of its own, it has the managers' --default-max-bytes-per-shard. "
            f"{_to_consume(look, [name])}, or raise --size, --bytes or --max of: shadowq shards {name}"
        )
        yield Finding("queue-full", name, problem, remedy)


def _ineffective_denies(look: Look) -> Iterator[Finding]:
    found = {name: why for one in look.checkups.values() for name, why in one["ineffective_denies"].items()}
    for name, why in sorted(found.items()):
        yield Finding("ineffective-deny", name, "its Policy claims a protection that it does not give", why)


def _region_leaks(look: Look) -> Iterator[Finding]:
    found = {link: why for one in look.checkups.values() for link, why in one.get("region_leaks", {}).items()}
    for link, why in sorted(found.items()):
        yield Finding("region-leak", link, "this link takes messages out of their AllowedRegions", why)


def _queues(names: list[str]) -> str:
    """A queue may be among the ``names`` once for each shard."""
    names = list(dict.fromkeys(names))
    return f"{len(names)} queues ({first_names(names)})" if len(names) > 1 else f"queue {names[0]}"


CHECKS: Final[tuple[Callable[[Look], Iterator[Finding]], ...]] = (
    *(_split_etcd, _verdicts, _impairments, _cut_off_managers),
    *(
        _storage,
        _replicas,
        _forbidden_regions,
        _region_leaks,
        _decisions,
        _etcd,
        _full_etcd,
        _nodes_away,
        _silent_managers,
        _unsteady,
        _links,
        _late_nodes,
    ),
    *(_overloads, _room, _full_queues, _connections, _refused_clients, _dead_letter_queues, _consumers),
    *(flow_diagnosis.queue_troubles, relay_findings),
    *(_shared_databases, _certificates, _clocks, _unsaved_usage, _ineffective_denies, backup_findings, _releases),
)
