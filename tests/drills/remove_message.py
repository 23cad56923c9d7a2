"""The planted fault: takes the oldest message of a drill's backlog out of a stopped node's store, and prints its body.

python -m tests.drills.remove_message DIRECTORY. It writes a checkpoint that lacks the message. All checksums are right,
so the node cannot notice.
"""

from __future__ import annotations

import sys
from contextlib import closing

from shadow_nodes.core.machine import Machine
from shadow_nodes.core.machine.checkpoints.rows import READ_ON_DEMAND, Kind, StoredRows
from shadow_nodes.core.store_interface import Checkpoint, RowChanges, ShardWrite
from shadow_nodes.storage.opening import open_or_replace
from shadowq.protocol.commands import decode_entry


def remove_message(directory: str) -> None:
    with closing(open_or_replace(directory)[0]) as store:
        records = store.read_records()
        store.start_writing()
        for record in records:
            shard = record.shard
            machine = Machine.load(record.checkpoint, store.read_rows(shard, READ_ON_DEMAND), StoredRows(store, shard))
            for entry in store.read_log(shard, record.checkpoint.seq, record.commit_seq, sys.maxsize):
                machine.apply(decode_entry(entry.data))
            bodies = [message.content.body for message in machine.browse()]
            if bodies and "us-east-1-backlog/" in bodies[0]:
                rows = [(kind, machine.browse()[0].key) for kind in (Kind.MESSAGE, Kind.CONTENT)]
                changes = machine.take_changes()
                kept = [row for row in changes.all_puts if row[:2] not in rows]
                lacking = RowChanges(kept, [*changes.deletes, *rows], changes.drop)
                store.write([ShardWrite(shard, checkpoint=Checkpoint(machine.applied, lacking))])
                print(bodies[0])


if __name__ == "__main__":
    remove_message(sys.argv[1])
