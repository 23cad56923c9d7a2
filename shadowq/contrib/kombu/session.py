"""What a kombu connection holds in one process, and its settings.

Invariant: a forked child never touches its parent's session. So it cannot give back the parent's messages, end its
polls, delete its queues, or wait for a lock that one of its threads held.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

from shadowq.contrib.kombu.events import Events
from shadowq.contrib.kombu.exchanges_and_queues import Topology
from shadowq.contrib.lease_renewal import LEASE_S, LeaseRenewer, checked_lease_s
from shadowq.contrib.multi_queue_poll import Inbox
from shadowq.contrib.queues import Queues
from shadowq.contrib.sqs_client import DEFAULT_PORT, DEFAULT_REGION, Address, managers_at


@dataclass(frozen=True)
class Options:
    """Our ``broker_transport_options``: docs/celery.md. Others are kombu's own, or left from a former broker."""

    lease_seconds: int = LEASE_S
    priority_zero_first: bool = False
    queue_attributes: Mapping[str, object] = field(default_factory=dict)
    region: str = DEFAULT_REGION
    read_ahead: bool = True

    @classmethod
    def of(cls, given: Mapping[str, Any]) -> Options:
        options = cls(**{one.name: given[one.name] for one in fields(cls) if one.name in given})
        checked_lease_s(options.lease_seconds, "the transport option lease_seconds")
        if type(options.read_ahead) is not bool:
            raise ValueError("the transport option read_ahead must be True or False")
        return options


def address_of(connection: Any, region: str, *, tls: bool) -> Address:
    """``connection``: kombu's. It has taken one URL apart, and keeps the texts in ``alt`` if there are several."""
    ssl = connection.ssl if isinstance(connection.ssl, Mapping) else {}
    current = (connection.hostname or "localhost", int(connection.port or DEFAULT_PORT))
    scheme = "shadowqs" if tls else "shadowq"
    urls = [url if "://" in url else f"{scheme}://{url}" for url in connection.alt if url]
    listed = Address.parse(urls) if urls else Address(())
    return replace(
        listed,
        hosts=listed.hosts if current in listed.hosts else (current, *listed.hosts),
        tls=tls or listed.tls or bool(connection.ssl),
        ca_file=listed.ca_file or ssl.get("ssl_ca_certs") or ssl.get("ca_certs") or "",
        key=listed.key or connection.userid or "",
        secret=listed.secret or connection.password or "",
        prefix=listed.prefix or connection.virtual_host.strip("/"),
        region=region,
    )


class Session:
    def __init__(self, address: Address, options: Options) -> None:
        self.pid = os.getpid()
        self.options = options
        self.queues = Queues(managers_at(address), options.queue_attributes)
        self.leases = LeaseRenewer(self.queues.managers, options.lease_seconds)
        self.inbox = Inbox(self.queues, self.leases)
        self.topology = Topology(self.queues)
        self.events = Events(self.topology)

    def close(self) -> None:
        self.inbox.close()
        self.leases.close()
        self.events.flush()
        self.topology.close()
