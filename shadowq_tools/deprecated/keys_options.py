"""The options of ``shadowq keys`` in release 0.1. ``--help`` does not show them."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from shadowq.deprecated import KEYS_OPTIONS
from shadowq.text.terminal import notify

if TYPE_CHECKING:
    from shadowq_tools.deprecated.keys_in_etcd import KeysInEtcd


def add_deprecated_options(action: argparse.ArgumentParser) -> None:
    for option in KEYS_OPTIONS:
        action.add_argument(option, help=argparse.SUPPRESS)


def keys_in_etcd(options: argparse.Namespace) -> KeysInEtcd | None:
    """None: no deprecated option is given. Raises ConfigError, ClusterError."""
    given = [option for option in KEYS_OPTIONS if getattr(options, option[2:].replace("-", "_")) is not None]
    if not given:
        return None
    notify(f"{given[0]} is deprecated: use {KEYS_OPTIONS[given[0]]}")
    from shadowq_tools.deprecated.keys_in_etcd import KeysInEtcd  # noqa: PLC0415 - etcd's client is slow to load

    return KeysInEtcd(options)
