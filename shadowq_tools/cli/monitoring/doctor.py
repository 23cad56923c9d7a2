"""``shadowq doctor``: asks every manager of a cluster, and says what is wrong, where, and what to do.

Model: the managers that the context names are asked directly, and others that they know of through them. This happens
twice, and doctor_checks.py compares the two looks. During an outage there is no time for the second.
"""

import argparse
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from shadowq.admin import routes
from shadowq.admin.checkup import Checkup
from shadowq.admin.consumers import Troubles
from shadowq.client.admin import AdminClient, ClusterError
from shadowq_tools import verdict_texts
from shadowq_tools.cli.arguments import ATTENTION, add_local_command, print_result
from shadowq_tools.cli.cluster_selection import add_manager_options, admin_client, choose_cluster
from shadowq_tools.cli.monitoring import flow_diagnosis, saturation_texts, storage_checks
from shadowq_tools.cli.monitoring.doctor_checks import diagnose, diagnose_outage
from shadowq_tools.cli.monitoring.findings import Finding, Look
from shadowq_tools.cli.monitoring.region_loss import region_loss_warnings
from shadowq_tools.cli.monitoring.upkeep_checks import upkeep_warnings
from shadowq_tools.local_cluster.status import left_out

THREADS_MAX: Final = 32
BETWEEN_LOOKS_S: Final = 3.0
"""Longer than anything takes that passes by itself: a takeover, for instance."""
ONE_LOOK: Final = "Not checked, to answer quickly: slow disks, late nodes and slow deliveries. --thorough checks these."


def add_commands(commands: Any) -> None:
    doctor = add_local_command(commands, "doctor", run_doctor)
    doctor.epilog = f"Exit status: 0 if nothing is wrong; {ATTENTION} if something is; 1 if no manager answers."
    doctor.add_argument("--thorough", action="store_true", help="sample twice even during an outage")
    add_manager_options(doctor)


def run_doctor(options: argparse.Namespace) -> int:
    admin = admin_client(options, tells_age=False)
    before, now = look_twice(admin, thorough=options.thorough)
    findings = diagnose_outage(now) if before is None else diagnose(before, now)
    notes = [*left_out(now.status), *verdict_texts.age(now.status.get("answered_by", ""), now.status.get("etcd"))]
    well = f"nothing is wrong with {len(now.checkups)} managers, {len(now.nodes)} nodes and their queues"
    report = {"managers": sorted(now.checkups), "findings": [finding._asdict() for finding in findings]}
    text = "\n\n".join([*map(finding_text, findings), *notes, *[ONE_LOOK] * (before is None)]) if findings else well
    saturations = now.status["saturations"]
    text += "".join(f"\n\n{saturation_texts.problem(row)}" for row in saturations if not row["overloaded"])
    text += "".join(f"\n\n{note}" for note in (*storage_checks.notes(now.storage), *flow_diagnosis.notes(now)))
    upkeep = () if choose_cluster(options).is_local else upkeep_warnings(now)  # shadowq up is for trying things out
    warnings = report["warnings"] = [*region_loss_warnings(now), *upkeep]
    text = "\n\n".join([text, *warnings])
    print_result(options, report | {"thorough": before is not None, "saturations": saturations}, text)
    return ATTENTION if findings else 0


def finding_text(finding: Finding) -> str:
    place = "" if finding.kind == "saturated" else f"{finding.where}: "  # that problem begins with its place
    return f"{place}{finding.problem}\n    {finding.remedy}"


def look_twice(admin: AdminClient, queue: str = "", *, thorough: bool = False) -> tuple[Look | None, Look]:
    """The earlier look is None during an outage, and if one begins meanwhile."""
    before = look(admin, queue)
    if before.is_outage and not thorough:
        return None, before
    time.sleep(BETWEEN_LOOKS_S)
    now = look(admin, queue)
    return None if now.is_outage and not before.is_outage else before, now


def look(admin: AdminClient, queue: str = "") -> Look:
    """Collect the managers' reports on one queue, or on all. Raises ClusterError if no manager answers."""
    with ThreadPoolExecutor(THREADS_MAX) as pool:
        direct = {address: pool.submit(client.checkup) for address, client in admin.each().items()}
        troubles = pool.submit(ask_troubles, admin, [queue])
        status = admin.call(routes.STATUS({"consumption": "1", "queue": queue}))
        missing = {row["name"] for row in status["managers"]} - admin.heard()
        relayed = {name: pool.submit(admin.checkup, name) for name in sorted(missing)}
        (named, silent), (others, away) = _reports(direct), _reports(relayed)
    checkups = others | named
    known = {other["name"]: other["address"] for checkup in checkups.values() for other in checkup["managers"]}
    away = {name: why for name, why in away.items() if name not in checkups}
    # others may reach a manager that we cannot reach, and an address is not named again beside its manager
    silent = {address: why for address, why in silent.items() if address not in map(known.get, others | away)}
    return Look(time.time(), checkups, silent | away, status, troubles.result())


def ask_troubles(admin: AdminClient, named: list[str]) -> Troubles:
    """Fetch the queues' troubles, with the rates of the named queues. A failure becomes a notice."""
    try:
        return admin.call(routes.TROUBLES({"queues": ",".join(named)}))
    except ClusterError as error:
        return {"queues": [], "more": False, "notices": [f"the troubles of queues are not known: {error}"]}


def _reports(answers: dict[str, Future[Checkup]]) -> tuple[dict[str, Checkup], dict[str, str]]:
    """The reports by manager, and why the others gave none."""
    reports, failures = {}, {}
    for whom, answer in answers.items():
        try:
            report = answer.result()
        except ClusterError as error:
            failures[whom] = str(error)
        else:
            if Checkup.__required_keys__ <= report.keys():
                reports[report["manager"]] = report
            else:
                failures[whom] = f"its release, {report['version']}, is too old for this command"
    return reports, failures
