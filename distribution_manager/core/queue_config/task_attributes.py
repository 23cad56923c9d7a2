"""The meaning of the queue attributes for tasks and copies. docs/tasks.md describes them.

Their values and combinations are checked in service/task_attribute_validation.py.
"""

import re
from collections.abc import Iterable, Mapping

import msgspec
from msgspec.structs import replace

from distribution_manager.core.queue_config.schedule_attributes import (
    PAUSED_SCHEDULES,
    SCHEDULE_PREFIX,
    running_schedules,
)
from shadowq.protocol.commands import Settings
from shadowq.protocol.limits import IN_FLIGHT_MAX_STANDARD, RETENTION_SECONDS_MAX
from shadowq.protocol.rates import has_period, rate_of
from shadowq.protocol.task_options import KEEP_ORIGINALS, STATUS_RETENTION
from shadowq.protocol.tasks import NO_RULES, STRICT_ADVANTAGE_MS, Action, Limits, Subscriber, TaskRules
from shadowq.v1 import DECLARATIONS, FUNCTIONS

COPY_TO = "CopyTo"
RATES = ("MaxRate", "MaxRatePerGroup")
LIMITS = ("MaxInFlight", "MaxInFlightPerGroup", *RATES)

TASK_NUMBERS: Mapping[str, tuple[int, int]] = {
    "PriorityAdvantageSeconds": (1, RETENTION_SECONDS_MAX),
    "MaxInFlight": (1, IN_FLIGHT_MAX_STANDARD),
    "MaxInFlightPerGroup": (1, IN_FLIGHT_MAX_STANDARD),
    "BackoffSeconds": (1, RETENTION_SECONDS_MAX),
    "BackoffMaxSeconds": (1, RETENTION_SECONDS_MAX),
    "UniqueSeconds": (1, RETENTION_SECONDS_MAX),
    STATUS_RETENTION: (1, RETENTION_SECONDS_MAX),
}
"""The smallest and the greatest value of each."""
TASK_CHOICES: Mapping[str, tuple[str, ...]] = {
    "FairQueue": ("true", "false"),
    "StrictPriority": ("true", "false"),
    KEEP_ORIGINALS: ("true", "false"),
    "OnDeadline": (Action.DEAD_LETTER.value, Action.DROP.value),
    "OnFailedDependency": (Action.DEAD_LETTER.value, Action.DROP.value, Action.RUN.value),
}
TASK_ATTRIBUTES = frozenset({*TASK_NUMBERS, *RATES, *TASK_CHOICES, COPY_TO, PAUSED_SCHEDULES, FUNCTIONS, DECLARATIONS})


def tags_of(attributes: Iterable[str]) -> dict[str, str]:
    """The tag ``shadowq:max-in-flight`` sets MaxInFlight, and so on."""
    return {"shadowq:" + re.sub(r"\B(?=[A-Z])", "-", name).lower(): name for name in sorted(attributes)}


TASK_TAGS = tags_of(TASK_ATTRIBUTES - {FUNCTIONS, DECLARATIONS})

_decode_names = msgspec.json.Decoder(list[str]).decode
_decode_matches = msgspec.json.Decoder(dict[str, dict[str, list[str]]]).decode


def is_task_attribute(name: str) -> bool:
    return name in TASK_ATTRIBUTES or name.startswith(SCHEDULE_PREFIX)


def with_task_settings(settings: Settings, attributes: Mapping[str, str]) -> Settings:
    """Raises ValueError or msgspec.MsgspecError for attributes that were not validated."""
    if not any(map(is_task_attribute, attributes)):
        return settings
    return replace(
        settings,
        rules=_rules_of(attributes),
        subscribers=subscribers_of(attributes.get(COPY_TO, "")),
        keeps_originals=attributes.get(KEEP_ORIGINALS) != "false" or COPY_TO not in attributes,
        schedules=tuple(running_schedules(attributes)),
    )


def _rules_of(attributes: Mapping[str, str]) -> TaskRules:
    def number(name: str) -> int:
        return int(attributes.get(name, 0))

    def limits(in_flight: str, rate: str) -> Limits:
        return Limits(number(in_flight), *(rate_of(attributes[rate]) if rate in attributes else ()))

    advantage_ms = 1000 * number("PriorityAdvantageSeconds") or NO_RULES.advantage_ms
    return TaskRules(
        fair=attributes.get("FairQueue") != "false",
        advantage_ms=STRICT_ADVANTAGE_MS if attributes.get("StrictPriority") == "true" else advantage_ms,
        queue_limits=limits("MaxInFlight", "MaxRate"),
        group_limits=limits("MaxInFlightPerGroup", "MaxRatePerGroup"),
        backoff_ms=1000 * number("BackoffSeconds"),
        backoff_max_ms=1000 * number("BackoffMaxSeconds"),
        unique_ms=1000 * number("UniqueSeconds"),
        status_ms=1000 * number(STATUS_RETENTION),
        on_deadline=Action(attributes.get("OnDeadline", NO_RULES.on_deadline)),
        on_failed_dependency=Action(attributes.get("OnFailedDependency", NO_RULES.on_failed_dependency)),
        keeps_expired=attributes.get("OnDeadline") == Action.DEAD_LETTER.value,
    )


def max_rate_of(attributes: Mapping[str, str]) -> int | str | None:
    """MaxRate as the admin API shows it: a number per second, or its text if it names a period."""
    text = attributes.get("MaxRate", "0")
    return text if has_period(text) else int(text) or None


def subscribers_of(text: str) -> tuple[Subscriber, ...]:
    """``text``: names of queues, a JSON list of them, or a JSON object that has a filter for each name.

    Raises msgspec.MsgspecError.
    """
    if text.lstrip().startswith("{"):
        return tuple(Subscriber(queue, match) for queue, match in sorted(_decode_matches(text).items()))
    names = _decode_names(text) if text.lstrip().startswith("[") else text.replace(",", " ").split()
    return tuple(Subscriber(queue) for queue in sorted(set(names)))
