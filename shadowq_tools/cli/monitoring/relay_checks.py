"""What is wrong with a database's outbox: the judgement of ``shadowq doctor`` and ``shadowq outbox status``."""

import math
from collections.abc import Iterator
from typing import Final

from shadowq.admin.checkup import RelayCheckup
from shadowq.text.tables import first_names
from shadowq_tools.cli.monitoring.findings import Finding, Look

SILENT_S_MAX: Final = 60
ROW_AGE_S_MAX: Final = 60


def newest_reports(look: Look) -> dict[str, RelayCheckup]:
    """The newest report among all managers counts, unless one of them was told to forget its outbox since then."""
    reports = [one for checkup in look.checkups.values() for one in checkup.get("relays", ())]
    for checkup in look.checkups.values():
        forgotten = checkup.get("forgotten_relays", {})
        reports = [one for one in reports if one["silent_s"] < forgotten.get(one["database"], math.inf)]
    return {one["database"]: one for one in sorted(reports, key=lambda one: -one["silent_s"])}


def relay_findings(look: Look) -> Iterator[Finding]:
    """If a report is old, only the silence is known."""
    for _, relay in sorted(newest_reports(look).items()):
        yield from [finding for finding in findings_of(relay) if finding.kind == "relay-silent"] or findings_of(relay)


def findings_of(relay: RelayCheckup) -> Iterator[Finding]:
    where = f"outbox {relay['database']}"
    if relay["silent_s"] > SILENT_S_MAX:
        remedy = (
            "Start a worker that knows this database, or shadowq bridge --outbox. If one runs, its log says why. "
            f"If the database is gone for good: shadowq outbox forget {relay['database']}"
        )
        yield Finding("relay-silent", where, f"no relay has been heard for over {SILENT_S_MAX} s", remedy)
    if held := relay.get("held"):
        remedy = "shadowq outbox held lists them with the reason. Then decide with its option --send or --drop."
        yield Finding("relay-held", where, f"{held} rows are held, since sending them may repeat them", remedy)
    if relay["refused"]:
        remedy = "shadowq outbox list shows why. The relay keeps trying, so delete only rows that can never be sent."
        yield Finding("relay-refused", where, f"{relay['refused']} rows have an error", remedy)
    if relay["oldest_s"] > ROW_AGE_S_MAX and not held:
        remedy = "See shadowq outbox list. If no row has an error, check the relay's log and the database's load."
        yield Finding("relay-late", where, f"its oldest row has waited for {relay['oldest_s']:.0f} s", remedy)
    if gaps := relay["gaps"]:
        problem = f"{first_names(sorted(gaps))} may lack up to {sum(gaps.values())} rows that were sent"
        remedy = "After a queue's restore, send what is missing from your own records. This finding ends in a day."
        yield Finding("relay-gap", where, problem, remedy)
