"""The state file of a cluster on this machine."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from shadowq.client.admin import ClusterError
from shadowq_tools.local_cluster.state import load_state


def test_another_user_is_not_told_to_repair_a_private_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "read_bytes", Mock(side_effect=PermissionError(errno.EACCES, "Permission denied")))
    with pytest.raises(ClusterError, match="as the user who owns it"):
        load_state(tmp_path)
