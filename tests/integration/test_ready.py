"""When a manager says that it is ready."""

from __future__ import annotations

import urllib.error
import urllib.request
from pathlib import Path

import pytest

from shadowq_tools.local_cluster.cluster import LocalCluster

pytestmark = pytest.mark.cluster


def test_a_starting_manager_waits_some_time_for_the_node_of_its_region(tmp_path: Path) -> None:
    """Otherwise a new queue could not have its primary in the region of the client that creates it."""
    with LocalCluster(tmp_path, regions=["near", "far", "farther"], port=0) as cluster:
        url = f"http://127.0.0.1:{cluster.member('manager-near').ports['link']}/readyz"
        cluster.kill("manager-near")
        cluster.freeze("node-near")
        cluster.launch("manager-near")
        answers = set()
        while True:
            try:
                with urllib.request.urlopen(url) as answer:
                    assert answer.read() == b"ready\n"
                break
            except urllib.error.HTTPError as error:
                answers.add(error.read().decode())
            except urllib.error.URLError:
                pass  # the manager does not listen yet
        assert "not ready: this manager starts: 2 of 3 nodes linked, 0 of this region's 1\n" in answers
