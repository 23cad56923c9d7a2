"""The queue's settings and the cluster's version, as a shard's owner has put them into the log.

Model: etcd has the queue's record, but replicas follow only the log. So the owner logs it when it opens, and whenever
it changes.
Invariant: neither the version nor the queue's record is replaced by an older one.
"""

from distribution_manager.core.environment import Environment
from distribution_manager.core.etcd.records import QueueMetadata
from distribution_manager.core.queue_config.queue_attributes import settings_of
from distribution_manager.core.queue_config.shard_layout import record_for_log
from distribution_manager.core.shard.schedule_runs import ScheduleRuns
from distribution_manager.core.shard.sequencer import Sequencer
from shadowq.protocol.commands import NO_QUEUE_RECORD, Command, Configure, QueueRecord, ShardKey, Upgrade


class LoggedConfiguration:
    def __init__(
        self, env: Environment, shard: ShardKey, sequencer: Sequencer, metadata: QueueMetadata, queue_version: int
    ) -> None:
        self._env, self._shard, self._sequencer = env, shard, sequencer
        self._logged_queue_version = queue_version
        self.version = env.version
        """The version by whose rules the next entry is applied."""
        self.settings = settings_of(metadata, shard)
        self.schedule_runs = ScheduleRuns(sequencer, metadata) if self.settings.schedules else None

    def open(self, metadata: QueueMetadata) -> None:
        """Adds the version and the settings to the opening entry."""
        self._sequencer.add(Upgrade(self.version))
        if not self.is_outdated:
            self._sequencer.add(Configure(self.settings, self._queue_to_log(metadata)))

    def update(self) -> None:
        """Logs changed settings of the queue, and a newer version of the cluster. Only while the owner serves."""
        env, shard = self._env, self._shard
        metadata = env.directory.metadata(shard)
        if metadata is None:
            return
        if env.version > self.version:
            self.version = env.version
            self._sequencer.add(Upgrade(self.version))
            env.flush_soon(shard)
        if self.is_outdated:
            return
        settings, queue = settings_of(metadata, shard), self._queue_to_log(metadata)
        if settings != self.settings or queue.version:
            self.settings = settings
            self.schedule_runs = ScheduleRuns(self._sequencer, metadata) if settings.schedules else None
            self._sequencer.add(Configure(settings, queue))
            env.flush_soon(shard)

    def sequenced(self, commands: list[Command]) -> None:
        """A client's change brings its record into the log, perhaps before this manager has heard of it."""
        for command in commands:
            if type(command) is Configure:
                self._logged_queue_version = max(self._logged_queue_version, command.queue.version)

    @property
    def is_outdated(self) -> bool:
        """Whether the log has a newer record of the queue than this manager knows. It is then not used.

        This manager may hear of it late; or etcd was restored from a backup (recovery/stale_queue_records.py).
        """
        metadata = self._env.directory.metadata(self._shard)
        return metadata is not None and metadata.version < self._logged_queue_version

    def is_newest(self, record: QueueRecord) -> bool:
        """Whether the log has no newer record of the queue."""
        return record.version >= self._logged_queue_version

    def _queue_to_log(self, metadata: QueueMetadata) -> QueueRecord:
        """The queue's record, if the log may lack it: a restored etcd may lose it (recovery/unlisted_queues.py)."""
        if metadata.version <= self._logged_queue_version:
            return NO_QUEUE_RECORD
        self._logged_queue_version = metadata.version
        return record_for_log(metadata, self._shard)
