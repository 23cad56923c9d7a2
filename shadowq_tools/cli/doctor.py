"""``shadowq doctor``: asks every manager of a cluster, and says what is wrong, where, and what to do.

Model: the managers that the context names are asked directly, and others that they know of through them. This happens
twice, and diagnosis.py compares the two looks.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from shadowq.client.admin import AdminClient, ClusterError, Record
from shadowq_tools.cli.arguments import ATTENTION, add_local_command, print_result
from shadowq_tools.cli.diagnosis import diagnose
from shadowq_tools.cli.findings import Finding, Look
from shadowq_tools.cli.manager_options import add_manager_options, admin_client
from shadowq_tools.local_cluster.status import left_out

THREADS_MAX: Final = 32
BETWEEN_LOOKS_S: Final = 3.0
"""Longer than anything takes that passes by itself: a takeover, for instance."""


def add_commands(commands: Any) -> None:
    doctor = add_local_command(commands, "doctor", run_doctor, "say what is wrong with a cluster, and what to do")
    doctor.epilog = f"Exit status: 0 if nothing is wrong; {ATTENTION} if something is; 1 if no manager answers."
    add_manager_options(doctor)


def run_doctor(options: argparse.Namespace) -> int:
    admin = admin_client(options)
    before = look(admin)
    time.sleep(BETWEEN_LOOKS_S)
    now = look(admin)
    findings = diagnose(before, now)
    well = f"nothing is wrong with {len(now.checkups)} managers, {len(now.nodes)} nodes and their queues"
    report = {"managers": sorted(now.checkups), "findings": [finding._asdict() for finding in findings]}
    text = "\n\n".join([*map(finding_text, findings), *left_out(now.status)]) if findings else well
    print_result(options, report, text)
    return ATTENTION if findings else 0


def finding_text(finding: Finding) -> str:
    return f"{finding.where}: {finding.problem}\n    {finding.remedy}"


def look(admin: AdminClient, queue: str = "") -> Look:
    """At one queue, or at all. Raises ClusterError if no manager answers."""
    named, silent = _ask({address: client.checkup for address, client in admin.each().items()})
    admin = admin.without(silent)
    status = admin.get("/admin/status", {"consumption": "1", "queue": queue})
    known = {other["name"]: other["address"] for checkup in named.values() for other in checkup["managers"]}
    linked = {other["name"] for checkup in named.values() for other in checkup["managers"] if other["linked"]}
    others, away = _ask({name: partial(admin.checkup, name) for name in linked - named.keys()})
    away |= dict.fromkeys(known.keys() - linked - named.keys(), "no manager that answers has a link to it")
    # others may reach a manager that we cannot reach, and an address is not named again beside its manager
    silent = {address: why for address, why in silent.items() if address not in {known[name] for name in others | away}}
    return Look(time.time(), named | others, silent | away, status)


def _ask(questions: dict[str, Callable[[], Record]]) -> tuple[dict[str, Record], dict[str, str]]:
    """Asks all at once. Returns the reports by manager, and why the others gave none."""
    reports, failures = {}, {}
    with ThreadPoolExecutor(THREADS_MAX) as pool:
        for whom, answer in [(whom, pool.submit(question)) for whom, question in questions.items()]:
            try:
                report = answer.result()
                reports[report["manager"]] = report
            except ClusterError as error:
                failures[whom] = str(error)
    return reports, failures
