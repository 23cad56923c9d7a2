"""Reads files that declare queues: ElasticMQ's if the name ends in ``.conf``, otherwise TOML.

Model: a TOML file has a table for each queue, with SQS's attributes and the queue's tags::

    [orders]
    VisibilityTimeout = 60
    tags = { team = "shop" }

An ARN instead of the name says in which account and region the queue is.
"""

from __future__ import annotations

import json
import tomllib
from pathlib import Path
from typing import Any, Final

from distribution_manager.queues.texts import is_queue_name
from shadowq.protocol.errors import ConfigError
from shadowq.text_files import read_text
from shadowq_dev.declared_queues import DeclaredQueue
from shadowq_dev.elasticmq_file import read_elasticmq
from shadowq_dev.home import home_in_arn

ELASTICMQ: Final = ".conf"


def read_queue_file(path: Path) -> tuple[DeclaredQueue, ...]:
    """Raises ConfigError."""
    try:
        text = read_text(path)
        queues = read_elasticmq(text) if path.suffix == ELASTICMQ else _read_toml(text)
        for queue in queues:
            if not is_queue_name(queue.name):
                raise ValueError(f"{queue.name!r} is not a queue name: take letters, digits, - and _")
    except OSError as error:
        raise ConfigError(f"queues: cannot read {path}: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"queues: {path}: {error}") from error
    return tuple(queues)


def _read_toml(text: str) -> list[DeclaredQueue]:
    try:
        tables = tomllib.loads(text)
    except ValueError as error:
        raise ValueError(f"this is not TOML: {error}") from error
    return [_declared(name, table) for name, table in tables.items()]


def _declared(name: str, table: Any) -> DeclaredQueue:
    if isinstance(table, dict) and "fifo" in table:
        raise ValueError(f'[{name}.fifo] needs quotes: ["{name}.fifo"]')
    tags = table.pop("tags", {}) if isinstance(table, dict) else None
    if not isinstance(tags, dict):
        raise ValueError(f"{name} is not a table: write [{name}], and its attributes below")
    home = home_in_arn(name)
    return DeclaredQueue(name.rpartition(":")[2] if home else name, _texts(table), _texts(tags), home=home)


def _texts(table: dict[str, Any]) -> dict[str, str]:
    """SQS has only texts, and JSON in them."""
    return {name: value if isinstance(value, str) else json.dumps(value) for name, value in table.items()}
