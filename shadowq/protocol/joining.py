"""How a node joins a cluster over HTTP.

The node POSTs its ``Announcement`` to any manager. The manager then asks ``IDENTITY_PATH`` at the
announced address. So etcd only ever gets an address at which that node answered.
"""

import msgspec

from shadowq.protocol.recovery import FIRST_STANDING, Standing

IDENTITY_PATH = "/identity"


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """``incarnation`` is the random name of the node's store, ``process_id`` a random number of its process."""

    node: str
    region: str
    cluster: str
    incarnation: str
    process_id: int = msgspec.field(name="life")
    standing: Standing = FIRST_STANDING
    has_logs: bool = False
    encrypts: bool = False
    shards_version: int = 0
    """The highest at which one of its shards works."""


class Announcement(msgspec.Struct, frozen=True, kw_only=True):
    """``address``: where managers and other nodes reach the node; host:port, or the name of an SRV record."""

    identity: Identity
    address: str
