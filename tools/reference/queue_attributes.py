"""docs/reference/queue-attributes.md. Names, ranges, defaults and tags come from the manager's validation tables.

Invariant: queue_attributes.toml describes exactly the attributes that the manager knows.
"""

from __future__ import annotations

import tomllib
from pathlib import Path

from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.queue_attributes import DEFAULTS_FIFO, TAGS, effective
from distribution_manager.core.queue_config.schedule_attributes import SCHEDULE_PREFIX
from distribution_manager.core.queue_config.shard_layout import shard_defaults
from distribution_manager.core.queue_config.task_attributes import RATES, TASK_ATTRIBUTES, TASK_CHOICES, TASK_NUMBERS
from distribution_manager.frontends.sqs.task_forms import STATUS
from distribution_manager.service.attribute_validation import ALL, CHOICES, FIFO_ONLY, NUMBERS, READABLE
from distribution_manager.service.task_attribute_validation import STANDARD_ONLY
from shadowq.protocol.rates import RATE_MAX
from shadowq.protocol.tasks import NO_RULES
from tools.reference.markdown import code, page, table

KNOWN = (READABLE - ALL) | TASK_ATTRIBUTES | {f"{SCHEDULE_PREFIX}NAME", f"{STATUS}TASK"}
QUEUE = QueueMetadata(queue_id="", name="")
DEFAULTS = {
    **DEFAULTS_FIFO,
    **effective(QUEUE),
    **shard_defaults(QUEUE),
    "PriorityAdvantageSeconds": str(NO_RULES.advantage_ms // 1000),
    "FairQueue": str(NO_RULES.fair).lower(),
}
VALUES = {
    **dict.fromkeys(RATES, f"1 to {RATE_MAX:,} a second, or with a period of up to a day: `20/minute`, `1/5seconds`"),
    **{name: f"{low:,} to {high:,}" for name, (low, high) in {**NUMBERS, **TASK_NUMBERS}.items()},
    **{name: code(*choices) for name, choices in {**CHOICES, **TASK_CHOICES}.items()},
}
INTRODUCTION = """\
Set attributes with `CreateQueue` or `SetQueueAttributes`, and read them with `GetQueueAttributes`.
All values are strings.
Tools that accept only Amazon's attribute names, such as Terraform, can set the tag shown below a name instead."""


def pages() -> dict[str, str]:
    sections = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))
    guides = {title: section.pop("guide") for title, section in sections.items()}
    if differing := KNOWN ^ {name for section in sections.values() for name in section}:
        raise ValueError(f"add to tools/reference/queue_attributes.toml, or remove: {', '.join(sorted(differing))}")
    blocks = [INTRODUCTION]
    for title, section in sections.items():
        blocks += [f"## {title}", f"See {guides[title]}."]
        if title == "Read-only":
            blocks.append(
                table(("attribute", "description"), [(code(name), section[name]["text"]) for name in section])
            )
        else:
            rows = [_row(name, **described) for name, described in section.items()]
            blocks.append(table(("attribute", "values", "default", "description"), rows))
    return page("queue-attributes", "Queue attributes", blocks)


def _row(name: str, text: str, values: str = "", default: str = "") -> tuple[str, ...]:
    names = "<br>".join(map(code, [name, *(tag for tag in TAGS if TAGS[tag] == name)]))
    only = " FIFO queues only." if name in FIFO_ONLY else " Standard queues only." if name in STANDARD_ONLY else ""
    return names, values or VALUES[name], default or (code(DEFAULTS[name]) if name in DEFAULTS else "none"), text + only
