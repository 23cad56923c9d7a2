"""Deliberate faults in the code, which the simulation must find. hunt.py runs them, one at a time."""

from __future__ import annotations

from tests.simulation.asynchronous.mutations import ASYNC_MUTATIONS
from tests.simulation.delegation_mutations import DELEGATION_MUTATIONS
from tests.simulation.flows.mutations import FLOW_MUTATIONS
from tests.simulation.hunt import main
from tests.simulation.moves.mutations import MOVE_MUTATIONS
from tests.simulation.mutation import MANAGER, NODE, STORAGE, Mutation
from tests.simulation.outages.mutations import CLAIM_MUTATIONS, VERDICT_MUTATIONS
from tests.simulation.pause_mutations import PAUSE_MUTATIONS
from tests.simulation.retry_mutations import RETRY_MUTATIONS
from tests.simulation.shards.mutations import SHARD_MUTATIONS
from tests.simulation.tasks.mutations import TASK_MUTATIONS
from tests.simulation.topics.mutations import TOPIC_MUTATIONS
from tests.simulation.undo_mutations import UNDO_MUTATIONS

MUTATIONS = (
    Mutation(
        "an unused queue gets no owner",
        f"{MANAGER}/ownership.py",
        "if known is None or shard in self.owners or self._leaves_alone(shard, known[0]):",
        "if known is None or known[0].owner == self._env.me or self._leaves_alone(shard, known[0]) "
        "or shard in self.owners:",
        "swarm",
    ),
    Mutation(
        "an idle owner misses a node's return",
        f"{MANAGER}/ownership.py",
        "self.tell(self._untold.pop() for _ in range(min(count, len(self._untold))))",
        "self._untold.clear()",
        "swarm",
    ),
    Mutation(
        "a repeated send is throttled", f"{MANAGER}/routing/flow_control.py", "not request.repeated and ", "", "swarm"
    ),
    Mutation(
        "fence not persisted", f"{NODE}/replica_fencing.py", "        replica.writes.pending().promised = token\n", ""
    ),
    Mutation(
        "ack before fsync",
        f"{NODE}/node.py",
        "pending.appended[link, shard] = Appended(shard, message.token, answer, copies_history)\n",
        "self._pending.sends.append((link, Appended(message.shard, message.token, answer)))\n",
    ),
    Mutation(
        "promise sent before it is written",
        f"{NODE}/node.py",
        "        self._pending.after_write.append((link, answer))\n        if former",
        "        self._pending.sends.append((link, answer))\n        if former",
    ),
    Mutation(
        "commit of an old epoch's entry",
        f"{MANAGER}/consensus/replication_and_commit.py",
        "if position is None or position.epoch != self.token.epoch:",
        "if position is None:",
    ),
    Mutation(
        "quorum too small by one",
        f"{MANAGER}/quorum.py",
        "return size // 2 + 1",
        "return (size + 1) // 2 or 1",
    ),
    Mutation("quorum of three is one", f"{MANAGER}/quorum.py", "return size // 2 + 1", "return max(1, size // 2)"),
    Mutation(
        "a new FIFO message overtakes the tail",
        f"{NODE}/machine/backlog/memory_window.py",
        "full = state.tail.count or len(table.messages) >= FIFO",
        "full = len(table.messages) >= FIFO",
        "deep",
    ),
    Mutation(
        "a message that comes from the tail gets no row",
        f"{NODE}/machine/backlog/message_table.py",
        "            self.changed.add(key)\n",
        "",
        "deep",
    ),
    Mutation(
        "a changed page leaves the memory",
        f"{NODE}/machine/backlog/paged_queue.py",
        "self.next // PAGE_MESSAGES, *self._changed}",
        "}",
        "deep",
    ),
    Mutation(
        "FIFO delete with an old receipt",
        f"{NODE}/machine/commands/delete_and_visibility.py",
        "current = number == delivery.number and delivery.until_ms > now_ms",
        "current = True",
    ),
    Mutation(
        "change of visibility with an old receipt",
        f"{NODE}/machine/commands/delete_and_visibility.py",
        "if until_ms <= max(delivery.until_ms, now_ms):",
        "if max(until_ms, delivery.until_ms) <= now_ms:",
    ),
    Mutation(
        "deduplication window lost when a checkpoint is loaded",
        f"{NODE}/machine/checkpoints/checkpoint.py",
        "        state.duplicates.load(record, state.now_ms)\n",
        "        pass\n",
    ),
    Mutation(
        "session results lost when a checkpoint is loaded",
        f"{NODE}/machine/checkpoints/checkpoint.py",
        "        session.keep(counter, session_results.load(state, result))\n",
        "        pass\n",
    ),
    Mutation(
        "session results ignored",
        f"{NODE}/machine/machine.py",
        "        if counter in session.results:\n"
        "            self.extra_outcomes.append((operation.command, _REPEATED))\n"
        "            return session.results[counter]\n",
        "",
    ),
    Mutation(
        "applies entries that were not compared with the owner's log",
        f"{NODE}/replica_appending.py",
        "replica.advance(min(message.commit_seq, replica.matched), results)",
        "replica.advance(min(message.commit_seq, replica.log.last.seq), results)",
        "tails",
    ),
    Mutation(
        "a new promise keeps the comparison with the old owner's log",
        f"{NODE}/replica_fencing.py",
        "promise(max(shard_ms, replica.time_ms), now)\n        replica.matched = 0\n",
        "promise(max(shard_ms, replica.time_ms), now)\n        replica.matched = replica.log.last.seq\n",
        "tails",
    ),
    Mutation(
        "applies before the commit",
        f"{NODE}/replica_appending.py",
        "replica.advance(min(message.commit_seq, replica.matched), results)",
        "replica.advance(replica.matched, results)",
    ),
    Mutation(
        "restart replays to the log's end",
        f"{NODE}/replica.py",
        "            self.advance(min(after, record.commit_seq), None)\n",
        "            self.advance(after, None)\n",
    ),
    Mutation(
        "a lost store votes in a takeover",
        f"{MANAGER}/consensus/takeover.py",
        "if incarnations.get(node) == answer.incarnation and not",
        "if node in incarnations and not",
        "deserters",
    ),
    Mutation(
        "a lost store counts for commits",
        f"{MANAGER}/consensus/replication_and_commit.py",
        "if stores.get(one.node) == one.incarnation]",
        "if one.node in stores]",
        "deserters",
    ),
    Mutation(
        "a lost store confirms an empty answer",
        f"{MANAGER}/consensus/read_index.py",
        "self._env.links.incarnation(replica.node) == replica.incarnation",
        "self._env.links.incarnation(replica.node) is not None",
        "deserters",
    ),
    Mutation(
        "a repeated send is refused for want of room",
        f"{MANAGER}/shard/owner.py",
        "(sent > 0 or type(command) in (Accept, Undo)) and not request.repeated",
        "sent > 0 or type(command) in (Accept, Undo)",
        "room",
    ),
    Mutation(
        "a node with a full disk promises",
        f"{NODE}/node.py",
        "        if self.out_of_room or is_suspended:\n            self._refuse(link, message)\n            return\n"
        "        if replica is None:\n",
        "        if self.out_of_room or is_suspended:\n"
        "            answer = fence(replica, message, self._aging.incarnation, now) if replica else None\n"
        "            self._pending.sends += [(link, answer)] if answer else []\n"
        "            return\n"
        "        if replica is None:\n",
        "disks",
    ),
    Mutation(
        "messages expire too early",
        f"{NODE}/machine/retention_and_purge.py",
        "    horizon_ms = state.horizon_ms\n",
        "    horizon_ms = state.horizon_ms + state.settings.retention_ms // 2\n",
    ),
    Mutation(
        "messages expire a second too late",
        f"{MANAGER}/queue_config/queue_attributes.py",
        'retention_ms=int(attributes["MessageRetentionPeriod"]) * 1000,',
        'retention_ms=int(attributes["MessageRetentionPeriod"]) * 1000 + 1000,',
        "locks",
    ),
    Mutation(
        "the deduplication window is a second too long",
        f"{NODE}/machine/state.py",
        "DedupWindow(DEDUPLICATION_WINDOW_MS)",
        "DedupWindow(DEDUPLICATION_WINDOW_MS + 1_000)",
        "locks",
    ),
    Mutation(
        "the deduplication window is a second too short",
        f"{NODE}/machine/state.py",
        "DedupWindow(DEDUPLICATION_WINDOW_MS)",
        "DedupWindow(DEDUPLICATION_WINDOW_MS - 1_000)",
        "locks",
    ),
    Mutation(
        "fence accepts the same epoch of another attempt",
        f"{NODE}/replica_fencing.py",
        "return token != replica.promised and token.epoch <= replica.promised.epoch",
        "return token != replica.promised and token.epoch < replica.promised.epoch",
        "restored",
    ),
    Mutation(
        "append accepts any token",
        f"{NODE}/replica_appending.py",
        "    if token != replica.promised:\n"
        "        return stale(replica, token)\n"
        "    if token.epoch < replica.log.last.epoch:",
        "    if False:",
    ),
    Mutation(
        "fence accepts an older token",
        f"{NODE}/replica_fencing.py",
        "return token != replica.promised and token.epoch <= replica.promised.epoch",
        "return False",
    ),
    Mutation(
        "the previous entry is not compared before an append",
        f"{NODE}/log_index.py",
        "return self.at(position.seq) == position",
        "return True",
        "tails",
    ),
    Mutation(
        "a takeover chooses the longest log, whatever its epoch",
        f"{MANAGER}/consensus/takeover.py",
        "key=lambda node: (votes[node].last, ",
        "key=lambda node: (votes[node].last.seq, ",
        "tails",
    ),
    Mutation(
        "a takeover drops the uncommitted tail",
        f"{MANAGER}/consensus/takeover.py",
        "        last = self.fenced[self.log.source].last\n        if self.log.end.seq < last.seq:\n",
        "        last = self.log.end\n        if self.log.end.seq < last.seq:\n",
    ),
    Mutation(
        "time goes back at a takeover",
        f"{MANAGER}/shard/leader.py",
        "takeover.time.floor_ms",
        "0",
        also=(
            (
                f"{MANAGER}/consensus/shard_time.py",
                "max(self._acceptable(self._witnessed(offset_ms)), floor_ms)",
                "self._acceptable(self._witnessed(offset_ms))",
            ),
        ),
    ),
    Mutation(
        "empty answers are not confirmed",
        f"{MANAGER}/shard/leader.py",
        "        self.read_index.waiting += self._receives.give_up(self._env.now.monotonic_ms, now_ms)\n",
        "        for request in self._receives.give_up(self._env.now.monotonic_ms, now_ms):\n"
        "            request.finish(Verdict.DONE, Batch([]), None)\n",
        "deserters",
    ),
    Mutation(
        "outbox messages are accepted twice",
        f"{NODE}/machine/commands/sending.py",
        "        if message.number <= last:\n",
        "        if message.number <= 0:\n",
    ),
    Mutation(
        "outbox messages are removed before they are accepted",
        f"{MANAGER}/outbox_delivery.py",
        "    self._router.send(shard, accept, self._answered)\n",
        "    self._target_done()\n",
    ),
    Mutation(
        "messages are returned after their visibility timeout has run out",
        f"{MANAGER}/routing/receive_call.py",
        "            too_late = now_ms + request.stopped_ms(self.env.now) >= request.visible_ms\n",
        "            too_late = False\n",
    ),
    Mutation(
        "a result is given out after a pause of the manager's machine",
        f"{MANAGER}/routing/receive_call.py",
        "now_ms + request.stopped_ms(self.env.now) >= request.visible_ms",
        "now_ms >= request.visible_ms",
        "time",
    ),
    Mutation(
        "a takeover makes up for the time that clocks have lost",
        f"{MANAGER}/consensus/shard_time.py",
        " if answer.time_ms else 0",
        " if False else 0",
        "time",
    ),
    Mutation(
        "a replica makes up for time that its owner's clock has lost",
        f"{NODE}/shard_clock.py",
        "        self._heard = shard_ms, now.monotonic_ms\n",
        "        past = self._heard or (shard_ms, now.monotonic_ms)\n"
        "        self._heard = max(shard_ms, past[0] + now.monotonic_ms - past[1]), now.monotonic_ms\n",
        "time",
    ),
    Mutation(
        "Unix clocks outvote replicas that agree",
        f"{MANAGER}/consensus/shard_time.py",
        "not views or not self.clocks_agree()",
        "True",
        "time",
    ),
    Mutation(
        "clocks that are set right stop a shard",
        f"{NODE}/replica.py",
        "        return self.clock.too_late(time_ms, self.time_ms, self.unix_offset_ms, now)\n",
        "        return time_ms > now.clock_ms + CLOCK_SKEW_MAX_MS\n",
        "time",
    ),
    Mutation(
        "a store that was set back keeps its vote",
        f"{MANAGER}/recovery/rollback_detector.py",
        "    return own.age < known.age or own.written_ms < known.written_ms\n",
        "    return False\n",
        "backups",
    ),
    Mutation(
        "a replica goes over to new rules when it restarts",
        f"{NODE}/machine/checkpoints/checkpoint.py",
        "    state.version = row.version\n",
        "    state.version = 2\n",
    ),
    Mutation(
        "a repeated operation gets a new id",
        f"{MANAGER}/routing/router.py",
        "            self.repeated |= verdict is Verdict.RETRY\n",
        "            self.router._mine[self.shard].pop(self.counter)\n"
        "            self.router._counter += 1\n"
        "            self.counter = self.router._counter\n"
        "            self.router._mine[self.shard][self.counter] = self\n",
    ),
    Mutation(
        "a repeated receive is treated as a new one",
        f"{MANAGER}/routing/router.py",
        "            self.repeated |= verdict is Verdict.RETRY\n",
        "",
    ),
    Mutation(
        "a change of the set does not need the old set's quorum",
        f"{MANAGER}/consensus/membership_changes.py",
        "            self._replication.set_voters(self.record.replicas, wanted.record.replicas)\n",
        "            self._replication.set_voters(wanted.record.replicas)\n",
        "relearn",
    ),
    Mutation(
        "a change of the set does not need the new set's quorum",
        f"{MANAGER}/consensus/membership_changes.py",
        "            self._replication.set_voters(self.record.replicas, wanted.record.replicas)\n",
        "            self._replication.set_voters(self.record.replicas)\n",
        "relearn",
    ),
    Mutation(
        "a newcomer is admitted before it has caught up",
        f"{MANAGER}/consensus/membership_changes.py",
        "if replica.node in self.well:",
        "if self._replication.followers[replica.node].incarnation == incarnation:",
        "deserters",
    ),
    Mutation(
        "a removed replica forgets its promise",
        f"{NODE}/node.py",
        "        fence(replica, Fence(shard, token), self._aging.incarnation, now)\n",
        "",
        "healing",
    ),
    Mutation(
        "a removed replica keeps its promise in memory only",
        f"{NODE}/node.py",
        "        fence(replica, Fence(shard, token), self._aging.incarnation, now)\n",
        "        replica.promised = token\n",
        "healing",
    ),
    Mutation(
        "a learner is admitted before it has caught up",
        f"{MANAGER}/placement/repair_plan.py",
        "    if learner in situation.well and leaver is not None:\n",
        "    if learner and _fit(situation, learner) and leaver is not None:\n",
        "relearn",
    ),
    Mutation(
        "messages over a replaced link are accepted",
        f"{NODE}/manager_links.py",
        "        if known.superseded:\n            return False\n",
        "",
        "relearn",
    ),
    Mutation(
        "a node that was asked to retire becomes a learner at once",
        f"{MANAGER}/placement/repair_plan.py",
        "    barred = {*situation.members, *situation.retiring, situation.record.learner}\n",
        "    barred = {*situation.members, situation.record.learner}\n",
        "relearn",
    ),
    Mutation(
        "an owner trusts the older set of a restored etcd",
        f"{MANAGER}/consensus/logged_members.py",
        "    if known.version < record.version:\n",
        "    if known.version or not known.version:\n",
        "restores",
    ),
    Mutation(
        "a takeover trusts the older set of a restored etcd",
        f"{MANAGER}/consensus/takeover.py",
        "        if record is self.record:\n",
        "        if record is record:\n",
        "restores",
    ),
    Mutation(
        "the chosen log is not searched for a newer set",
        f"{MANAGER}/consensus/takeover.py",
        "        if not self._correct_record(self.log.replica_set):\n            self.step = Step.DONE\n",
        "        self.step = Step.DONE\n",
        "restores",
    ),
    Mutation(
        "a restart forgets the replica set",
        f"{NODE}/machine/checkpoints/checkpoint.py",
        "    state.replica_set = row.replica_set\n",
        "",
        "restores",
    ),
    Mutation(
        "a set changes again before the log has the first change",
        f"{MANAGER}/consensus/membership_changes.py",
        "return not (self._transacting or self._logging_seq) and",
        "return not self._transacting and",
        "restores",
    ),
    Mutation(
        "a replica is replaced before the log has the change",
        f"{MANAGER}/consensus/membership_changes.py",
        "        self._former = () if always_meet(former, self.record.replicas) else former\n",
        "        self._former = ()\n",
        "restores",
    ),
    Mutation(
        "a node retires before the remaining nodes know the new set",
        f"{MANAGER}/consensus/membership_changes.py",
        "            self._make_known()\n            if self._is_known:\n",
        "            if former_members:\n",
        "restores",
    ),
    Mutation(
        "former replicas are not asked to retire",
        f"{MANAGER}/consensus/replica_removal.py",
        "            self._env.send(node, Retire(self._shard, record.token))\n",
        "",
        "healing",
    ),
    Mutation(
        "a tombstone votes in a takeover",
        f"{MANAGER}/consensus/takeover.py",
        " and not answer.retired\n",
        "\n",
        "healing",
    ),
    Mutation(
        "a lock of unknown outcome counts as taken",
        f"{MANAGER}/consensus/takeover.py",
        "        if outcome is None:\n            self.read_again()\n            return\n        self._refused(",
        "        if outcome is None:\n"
        "            self.record = wanted\n            self._begin_fence()\n            return\n"
        "        self._refused(",
    ),
    Mutation(
        "a lock of unknown outcome counts as taken, and fence accepts the same epoch of another attempt",
        f"{MANAGER}/consensus/takeover.py",
        "        if outcome is None:\n            self.read_again()\n            return\n        self._refused(",
        "        if outcome is None:\n"
        "            self.record = wanted\n            self._begin_fence()\n            return\n"
        "        self._refused(",
        "locks",
        (
            (
                f"{NODE}/replica_fencing.py",
                "return token != replica.promised and token.epoch <= replica.promised.epoch",
                "return token != replica.promised and token.epoch < replica.promised.epoch",
            ),
        ),
    ),
    Mutation(
        "a copy goes on after its node has retired",
        f"{NODE}/replica_catch_up.py",
        "        return request if request is not None and request.copy_number == pull.copy_number else None\n",
        "        return request\n",
        "relearn",
    ),
    Mutation(
        "a learner is admitted before it has caught up, and nobody checks the new set",
        f"{MANAGER}/placement/repair_plan.py",
        "    if learner in situation.well and leaver is not None:\n",
        "    if learner and _fit(situation, learner) and leaver is not None:\n",
        "healing",
        (
            (
                f"{MANAGER}/consensus/membership_changes.py",
                "        if self._replication.holds(record.replicas, self._replication.commit_seq):\n",
                "        if True:\n",
            ),
        ),
    ),
    Mutation(
        "a FIFO group goes on while one of its messages is in flight",
        f"{NODE}/machine/ordering/fifo_groups.py",
        "            while at < len(items) and items[at].delivery is GONE:\n",
        "            while at < len(items) and (items[at].delivery is GONE or items[at].delivery.until_ms > now_ms):\n",
    ),
    Mutation(
        "queues grow while nodes are short of memory",
        f"{MANAGER}/shard/owner.py",
        "        if grows and not self._env.links.has_room(state.record):\n",
        "        if False:\n",
        "memory",
    ),
    Mutation(
        "a node that was short of memory never has room again",
        "shadow_nodes/capacity/memory_pressure.py",
        "        self._has_room = free_bytes >= reserve_bytes * (1 if self._has_room else ROOM_FACTOR)\n",
        "        self._has_room = self._has_room and free_bytes >= reserve_bytes\n",
        "memory",
    ),
    Mutation(
        "managers forget who owns a shard when its record cannot be read",
        f"{MANAGER}/metadata/etcd_cache.py",
        '            if prefix == "shards":\n                self._hints[name] = (0, self.epoch_and_owner(name)[1])\n',
        "",
        "values",
    ),
    Mutation(
        "an entry on which the state machine fails is skipped",
        f"{NODE}/replica.py",
        '                self.quarantined = f"apply of entry {number} raised {error!r}"\n'
        "                self.unapplied[number] = unapplied\n                return\n",
        "                outcomes = [None for _ in unapplied.entry.operations]\n"
        "                self.machine.applied = self.log.at(number)\n",
        "failing",
    ),
    Mutation(
        "a state on which an entry has failed is saved",
        f"{NODE}/replica_checkpoints.py",
        " or replica.quarantined",
        "",
        "failing",
    ),
    Mutation(
        "a snapshot forgets the outbox",
        f"{NODE}/machine/checkpoints/checkpoint.py",
        "        state.outbox.load(_decode_outbox_message(value), state.settings.fifo)\n",
        "        pass\n",
    ),
    Mutation(
        "files: a torn commit counts",
        f"{STORAGE}/log/segments.py",
        "durable + 1 if segment is self._newest else inf",
        "inf",
        "files",
    ),
    Mutation(
        "files: a segment goes while rows refer to it",
        f"{STORAGE}/log_store.py",
        " | self._database.contents.referred.size_bytes",
        "",
        "files",
    ),
    Mutation(
        "files: a promise is not replayed",
        f"{STORAGE}/log_store.py",
        "                    promised=item.promised,\n",
        "",
        "files",
    ),
    Mutation(
        "takeovers: a shard is taken from an owner that runs",
        f"{MANAGER}/ownership.py",
        "or is_running_rival(env, shard, record, holder):",
        "or (is_running_rival(env, shard, record, holder) and record.epoch > 3):",
        "none",
    ),
    Mutation(
        "takeovers: a manager that misses one node takes a shard from an owner that runs",
        f"{MANAGER}/ownership.py",
        "or is_running_rival(env, shard, record, holder):",
        "or (is_running_rival(env, shard, record, holder) "
        "and (record.epoch > 2 or len(env.links.nodes) != len(env.directory.nodes) - 1)):",
        test="test_takeovers.py::test_no_shard_moves_when_one_node_is_down",
    ),
    Mutation(
        "takeovers: epochs are skipped although all replicas have answered",
        f"{MANAGER}/consensus/takeover.py",
        " or everybody_answered or not self._is_empty():",
        " or not everybody_answered:",
        "planned",
    ),
    Mutation(
        "takeovers: an owner leaves the record of a restored etcd as it is",
        f"{MANAGER}/consensus/membership_changes.py",
        "        if older is not None:\n",
        "        if False:\n",
        test="test_takeovers.py::test_no_shard_moves_when_a_restored_etcd_names_a_former_owner",
    ),
    Mutation(
        "a suspended replica goes on applying",
        f"{NODE}/replica.py",
        "if seq <= self.committed.seq or self.quarantined:",
        "if seq <= self.committed.seq:",
        "bit-rot",
    ),
    *CLAIM_MUTATIONS,
    *VERDICT_MUTATIONS,
    *TASK_MUTATIONS,
    *SHARD_MUTATIONS,
    *RETRY_MUTATIONS,
    *DELEGATION_MUTATIONS,
    *PAUSE_MUTATIONS,
    *UNDO_MUTATIONS,
    *MOVE_MUTATIONS,
    *ASYNC_MUTATIONS,
    *FLOW_MUTATIONS,
    *TOPIC_MUTATIONS,
    Mutation(
        "mixed-tasks: a full shard evicts tasks in flight",
        f"{NODE}/machine/size_limits.py",
        "if isinstance(message, Task) and message.phase is Phase.IN_FLIGHT:",
        "if False:",
        "mixed-tasks",
    ),
    Mutation(
        "mixed-tasks: an evicted task is dropped",
        f"{NODE}/machine/size_limits.py",
        "Action.DEAD_LETTER, Phase.DROPPED",
        "Action.DROP, Phase.DROPPED",
        "mixed-tasks",
    ),
)


if __name__ == "__main__":
    raise SystemExit(main(MUTATIONS))
