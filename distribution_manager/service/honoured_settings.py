"""The part of the queue service that decides whether this cluster can honour a setting, such as encryption.

Invariant: a setting that is accepted takes effect, and what is reported is true.
"""

import re
from collections.abc import Container, Mapping

from distribution_manager.access.key_cache import ACCOUNT
from distribution_manager.access.policy_conditions import PolicyError
from distribution_manager.core.etcd.records import QueueMetadata, meta_key
from distribution_manager.core.queue_config.queue_attributes import (
    ALLOWED_REGIONS,
    asked_encryption,
    effective,
    region_names,
)
from distribution_manager.core.queue_config.schedule_attributes import EMPTY_BODY, SCHEDULE_PREFIX, schedules_of
from distribution_manager.service.consent import sources_of, targets_in
from distribution_manager.service.errors import InvalidAttributeError
from distribution_manager.service.queue_lookup import QueueFinder
from distribution_manager.service.task_checks import why_stranded
from shadowq.protocol import versions
from shadowq.protocol.dead_letter_queues import PROTECT_LIKE
from shadowq.protocol.task_options import KEEP_ORIGINALS

ANY_ACCOUNT = "000000000000"
"""It is the default of --account-id. ShadowQ's clients, which know no account, write it into ARNs."""
_ACCOUNT_IN_ARN = re.compile(r":sqs:[^:]*:([0-9]{12}):")


class HonouredSettings(QueueFinder):
    plain_records: Container[str] = ()
    """The keys in etcd that have unencrypted schedules."""

    @property
    def keeps_copies(self) -> bool:
        """Return whether followers record what protects their sources."""
        return self.driver.core.env.version >= versions.FOLLOWERS

    def why_unencrypted(self, attributes: Mapping[str, str | None]) -> str:
        """Returns why the messages of a queue with these attributes are stored in plaintext, or ""."""
        if reason := self._why_plain_schedules(attributes):
            return reason
        said = {node: self.driver.core.env.encrypts(node) for node in self._directory.nodes}
        if keyless := [node for node, encrypts in said.items() if not encrypts]:
            return f"node {min(keyless)} has no key: give every node an --encryption-key-file"
        if not any(said.values()):
            return "no node is known to encrypt: give the nodes an --encryption-key-file"
        return ""

    def _why_plain_schedules(self, attributes: Mapping[str, str | None]) -> str:
        """A schedule has a message, and is stored in etcd."""
        if any(text and name.startswith(SCHEDULE_PREFIX) for name, text in attributes.items()):
            for name, manager in sorted(self._directory.managers.items()):
                if not manager.keys:
                    return f"manager {name} has no key for schedules: give every manager a --key-encryption-file"
        return ""

    def reported_attributes(self, queue: QueueMetadata) -> dict[str, str]:
        """Return the ``effective`` attributes, but without claiming any encryption that is not done."""
        found = effective(queue)
        is_kept = self.driver.core.topology.keeps_encrypted(queue) and not self._why_plain_schedules(queue.attributes)
        if (self.why_unencrypted(queue.attributes) and not is_kept) or meta_key(queue.queue_id) in self.plain_records:
            found = {name: found[name] for name in found if name != "KmsMasterKeyId"} | {
                "SqsManagedSseEnabled": "false"
            }
        return found

    def check_honoured(self, attributes: Mapping[str, str | None]) -> None:
        """Raises InvalidAttributeError if a call sets attributes that would not do what they say in this cluster."""
        if (name := asked_encryption(attributes)) and (reason := self.why_unencrypted(attributes)):
            raise InvalidAttributeError(
                name, f"Messages would not be encrypted, since {reason}. Or omit the attribute."
            )
        if attributes.get(PROTECT_LIKE) and not self.keeps_copies:
            raise InvalidAttributeError(PROTECT_LIKE, "It needs cluster version 7: run shadowq upgrade --finish.")
        for name in ("RedrivePolicy", "RedriveAllowPolicy"):
            for account in _ACCOUNT_IN_ARN.findall(attributes.get(name) or ""):
                if account != ANY_ACCOUNT and self.is_foreign(account):
                    raise InvalidAttributeError(name, f"This cluster has only queues of account {self.access.account}.")

    def is_foreign(self, account: str) -> bool:
        """Return whether the text is another account's id. A cluster that was given no account id accepts any."""
        return self.access.account not in (ANY_ACCOUNT, account) and ACCOUNT.fullmatch(account) is not None

    def check_honoured_change(self, queue: QueueMetadata, changes: Mapping[str, str | None]) -> None:
        """Run ``check_honoured``, and refuse a schedule that would not be encrypted like its queue."""
        self.check_honoured(changes)
        after = {**queue.attributes, **changes}
        name = asked_encryption(after)
        if name and (reason := self._why_plain_schedules(after if name in changes else changes)):
            raise InvalidAttributeError(
                name, f"Messages would not be encrypted, since {reason}. Or remove the attribute."
            )

    async def check_passed_on(self, before: QueueMetadata | None, after: QueueMetadata) -> None:
        """Refuse a new link into a queue that keeps no originals, from either end. A stored link may stay."""
        stored = {} if before is None else before.attributes
        for name, text in sorted(after.attributes.items() - stored.items()):
            for target in targets_in({name: text}):
                if target not in targets_in(stored) and (reason := why_stranded(await self.read_queue(target))):
                    raise InvalidAttributeError(name, reason)
        if after.attributes.get(KEEP_ORIGINALS) == "false" and stored.get(KEEP_ORIGINALS) != "false":
            for source in sources_of(after.name, self._directory.queues.values()):
                if source.name not in after.closed_to:
                    raise InvalidAttributeError(
                        KEEP_ORIGINALS,
                        f"This queue would not pass on what it gets from {source.name}. First let that send to the "
                        "subscribers instead.",
                    )

    def check_schedules_stay(self, before: QueueMetadata | None, after: QueueMetadata) -> None:
        """Refuse to take a schedule's data out of its queue's regions. What is outside them already may stay."""
        if added := self._straying_schedules(after) - self._straying_schedules(before):
            raise InvalidAttributeError(
                min(added)[0],
                f"Schedules are stored in etcd, which {ALLOWED_REGIONS} does not confine. Give the schedule the body "
                f"{EMPTY_BODY} and no attributes or groupId, and let its consumer look up the data.",
            )

    def _straying_schedules(self, queue: QueueMetadata | None) -> set[tuple[str, str]]:
        """Return the attributes of the schedules that have data, if the queue excludes a region."""
        allowed = set(region_names(queue.attributes.get(ALLOWED_REGIONS, ""))) if queue else set()
        if queue is None or not allowed or allowed.issuperset(self.regions()):
            return set()
        names = (SCHEDULE_PREFIX + name for name, one in schedules_of(queue.attributes).items() if one.has_data(name))
        return {(name, queue.attributes[name]) for name in names}

    def check_policy(self, name: str, policy: str | None) -> None:
        if not policy:
            return
        queue = self._directory.queue(name)
        stored = "" if queue is None else queue.attributes.get("Policy", "")
        try:
            self.access.check_enforceable(name, policy, stored)
        except PolicyError as error:
            raise InvalidAttributeError("Policy", str(error)) from None
