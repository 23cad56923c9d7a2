"""Limits of cgroups are found in files as the kernel has them, in version 1 and 2, on hosts and in containers."""

from __future__ import annotations

from pathlib import Path

import pytest

from shadow_nodes.capacity.memory_limits import MemoryLimit, MemoryLimits
from shadowq.protocol.limits import MIB

MACHINE = MemoryLimit("the machine's memory", 8192 * MIB, 6000 * MIB)


class Kernel:
    """``mount``: where the cgroups are mounted. ``root``: the group that is mounted there."""

    def __init__(self, path: Path, version: int, group: str, root: str = "/") -> None:
        self.proc, self.mount = path / "proc", path / "cgroup"
        (self.proc / "self").mkdir(parents=True)
        (self.proc / "meminfo").write_text(f"MemTotal: {8192 * 1024} kB\nMemAvailable: {6000 * 1024} kB\n")
        (self.proc / "self/statm").write_text("9999 1000 10 1 0 1 0\n")
        line, kind = ("0::", "cgroup2 cgroup2 rw") if version == 2 else ("4:memory:", "cgroup cgroup rw,memory")
        (self.proc / "self/cgroup").write_text(f"9:name=systemd:/elsewhere\n{line}{group}\n")
        (self.proc / "self/mountinfo").write_text(
            "23 1 0:2 / / rw - ext4 /dev/sda rw\n"
            "33 32 0:30 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu\n"
            f"36 32 0:33 {root} {self.mount} rw,relatime shared:7 - {kind}\n"
        )

    def group(self, name: str, **files: str) -> None:
        directory = self.mount / name
        directory.mkdir(parents=True, exist_ok=True)
        for file, text in files.items():
            (directory / file.replace("memory_", "memory.")).write_text(text)

    def limits(self, memory_max: int | None = None) -> list[MemoryLimit]:
        return MemoryLimits(memory_max, self.proc).read()


def test_the_limits_of_all_groups_around_the_process_count(tmp_path: Path) -> None:
    kernel = Kernel(tmp_path, 2, "/pod/node")
    stat = f"anon {300 * MIB}\ninactive_file {90 * MIB}\nactive_file {10 * MIB}\nslab_reclaimable 0\n"
    kernel.group("pod/node", memory_max="max", memory_high=f"{900 * MIB}", memory_current=f"{400 * MIB}\n")
    kernel.group("pod/node", memory_stat=stat)
    kernel.group("pod", memory_max=f"{700 * MIB}\n", memory_high="max\n", memory_current=f"{650 * MIB}\n")
    kernel.group("pod", memory_stat=stat)
    kernel.group("", memory_stat=stat)
    assert kernel.limits() == [
        MemoryLimit("memory.max of cgroup /pod", 700 * MIB, 150 * MIB),
        MemoryLimit("memory.high of cgroup /pod/node", 900 * MIB, 600 * MIB),
        MACHINE,
    ]


@pytest.mark.parametrize(("group", "root"), [("/docker/4711", "/docker/4711"), ("/", "/"), ("/../other", "/")])
def test_in_a_container_the_mount_is_the_containers_own_group(tmp_path: Path, group: str, root: str) -> None:
    kernel = Kernel(tmp_path, 1, group, root)
    kernel.group("", memory_limit_in_bytes=f"{512 * MIB}", memory_usage_in_bytes=f"{200 * MIB}")
    kernel.group("", memory_stat=f"cache 1\ntotal_inactive_file {50 * MIB}\ntotal_active_file 0\n")
    assert kernel.limits() == [MemoryLimit("memory.limit_in_bytes of cgroup /", 512 * MIB, 362 * MIB), MACHINE]


def test_no_limit_and_limits_above_the_machines_memory_do_not_count(tmp_path: Path) -> None:
    kernel = Kernel(tmp_path, 1, "/node")
    kernel.group("node", memory_limit_in_bytes="9223372036854771712", memory_usage_in_bytes="1", memory_stat="")
    assert kernel.limits() == [MACHINE]


def test_the_setting_counts_the_process_alone(tmp_path: Path) -> None:
    limits = Kernel(tmp_path, 2, "/").limits(300 * MIB)
    assert [(limit.name, limit.total_bytes) for limit in limits] == [("--memory-max", 300 * MIB), MACHINE[:2]]
    assert 0 < limits[0].free_bytes < 300 * MIB


def test_a_system_that_reports_nothing_has_no_limits(tmp_path: Path) -> None:
    assert MemoryLimits(None, tmp_path).read() == []
