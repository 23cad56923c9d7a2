"""What ``shadowq doctor`` and ``shadowq scrub`` say about the nodes' data at rest."""

from collections.abc import Iterator

from shadowq.admin.storage import PLAIN, NodeStorage
from shadowq.now import utc_text
from shadowq.text.tables import first_names
from shadowq_tools.cli.monitoring.findings import Finding


def findings(nodes: list[NodeStorage]) -> Iterator[Finding]:
    lost: dict[str, set[str]] = {}
    for one in (one for node in nodes for one in node["lost"]):
        lost.setdefault(one["queue"], set()).add(one["id"])
    for queue, ids in sorted(lost.items()):
        problem = f"has messages that are damaged on every replica: {first_names(sorted(ids))}"
        remedy = f"For each, run shadowq messages delete {queue} --id ID. Then resend or restore it if you can."
        yield Finding("lost-messages", queue, problem, remedy)
    for node in nodes:
        if node["damaged"]:
            remedy = "It repairs them from other replicas: bring all nodes up. Wipe no disk; see docs/data-at-rest.md."
            yield Finding("damage", node["node"], f"has damaged records: {node['damaged']:,}", remedy)
        if node["scrub_is_overdue"]:
            remedy = "Run shadowq scrub. If that takes too long, raise the node's --scrub-period-s."
            yield Finding("scrub", node["node"], "has not finished a scrub for two periods", remedy)


def dropped_histories(nodes: list[NodeStorage]) -> Iterator[str]:
    """These are no findings, because nobody could clear them, and findings stop deploys and drills."""
    for node in nodes:
        if queues := sorted(set(node["damaged_histories"])):
            yield (
                f"{node['node']} has dropped the history of {first_names(queues)} up to an entry that no replica had "
                "intact: check its disk. shadowq history QUEUE shows what is left."
            )


def notes(nodes: list[NodeStorage]) -> Iterator[str]:
    """What is worth knowing, though nothing is wrong."""
    yield from dropped_histories(nodes)
    for node in nodes:
        if node["repaired"] or node["resynced"]:
            counts = f"{node['repaired']:,} records and {node['resynced']:,} replicas"
            yield f"{node['node']} has repaired {counts} since it started: check its disk."
    if keyless := [node["node"] for node in nodes if node["key"] == PLAIN]:
        yield f"Messages are not encrypted on {first_names(keyless)}: give the nodes an --encryption-key-file."
    if behind := [node["node"] for node in nodes if node["keys_in_use"] != [node["key"]]]:
        yield f"Not all data has the current key on {first_names(behind)}: see shadowq encryption."
    if oldest_ms := min((node["scrubbed_ms"] or 0 for node in nodes), default=0):
        yield f"The nodes that answer have checked all their data since {utc_text(oldest_ms)}."
