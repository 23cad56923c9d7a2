"""A new cluster of ``shadowq up`` encrypts. A stored one stays as its former release can open it."""

from pathlib import Path

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster
from shadowq_tools.local_cluster.commands import Commands
from shadowq_tools.local_cluster.plan import plan
from shadowq_tools.local_cluster.state import save_state


@pytest.mark.parametrize("is_new", [True, False])
def test_only_a_new_cluster_gets_a_key(tmp_path: Path, is_new: bool) -> None:
    state = plan(None, ["a"], 0, None, None)
    if not is_new:
        save_state(tmp_path, state)
    LocalCluster(tmp_path, encrypts=True)._make_directories()
    assert ("--encryption-key-file" in Commands().node(state, state.members["node-a"], tmp_path)) == is_new
    assert ("--key-encryption-file" in Commands().manager(state, state.members["manager-a"], tmp_path)) == is_new
