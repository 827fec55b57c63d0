"""Limits are read from the process's own cgroup and its ancestors, in fake ``/proc`` and ``/sys`` trees."""

from pathlib import Path

import pytest

from ayder.runtime import cgroups, platform

V2 = "30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = (
    "37 36 0:33 {0} /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n"
    "39 36 0:35 {0} /sys/fs/cgroup/cpuset rw - cgroup cgroup rw,cpuset\n"
    "40 36 0:36 {0} /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n"
    "46 36 0:42 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n"
)
V1_GROUPS = "4:memory:/a/b\n3:cpuset:/other\n2:cpu,cpuacct:/a/b\n0::/\n"

CASES = {
    "v2, own group": ("0::/a/b\n", V2, {"a/b/memory.max": "500", "a/b/cpu.max": "150000 100000"}, 500, 1.5),
    "v2, lower limits on an ancestor": (
        "0::/a/b\n", V2,
        {"a/b/memory.max": "500", "a/memory.max": "300", "a/b/cpu.max": "max 100000", "a/cpu.max": "100000 50000"}, 300, 2,
    ),
    "v2, limits on a sibling and a child": (
        "0::/a/b\n", V2, {"a/b/memory.max": "max", "a/c/memory.max": "1", "a/b/c/cpu.max": "1 1"}, None, None,
    ),
    "v2, cgroup namespace": ("0::/\n", V2, {"memory.max": "700", "cpu.max": "50000 100000"}, 700, 0.5),
    "v2, outside the namespace": ("0::/../x\n", V2, {"memory.max": "700"}, None, None),
    "v2, colon and space in paths": (
        "0::/a:b\n", V2.replace("/cgroup ", r"/cgroup/my\040groups "), {"my groups/a:b/memory.max": "9"}, 9, None,
    ),
    "v1, nested": (
        V1_GROUPS, V1.format("/"),
        {
            "memory/a/b/memory.limit_in_bytes": "9223372036854771712", "memory/a/memory.limit_in_bytes": "400",
            "cpu,cpuacct/a/b/cpu.cfs_quota_us": "300000", "cpu,cpuacct/a/b/cpu.cfs_period_us": "100000",
            "cpu,cpuacct/a/cpu.cfs_quota_us": "-1", "cpu,cpuacct/a/cpu.cfs_period_us": "100000",
        },
        400, 3,
    ),
    "v1, container with only its subtree mounted": (
        V1_GROUPS, V1.format("/a/b"),
        {"memory/memory.limit_in_bytes": "200", "cpu,cpuacct/cpu.cfs_quota_us": "4", "cpu,cpuacct/cpu.cfs_period_us": "2"},
        200, 2,
    ),
    "v1, lower limit on an ancestor that is not mounted": (
        V1_GROUPS, V1.format("/a/b"),
        {
            "memory/memory.limit_in_bytes": "9223372036854771712",
            "memory/memory.stat": "cache 5\nhierarchical_memory_limit 150\nhierarchical_memsw_limit 7\ntotal_rss 3",
        },
        150, None,
    ),
    "v2, memory.high is not a hard limit": ("0::/a\n", V2, {"a/memory.high": "100", "a/memory.max": "500"}, 500, None),
    "v1, another subtree mounted": (V1_GROUPS, V1.format("/x"), {"memory/memory.limit_in_bytes": "200"}, None, None),
    "malformed files": ("junk\n0::/\n", "junk\n" + V2, {"memory.max": "", "cpu.max": "100 0"}, None, None),
}  # fmt: skip


def write_tree(root: Path, groups, mounts, files) -> None:
    tree = {f"sys/fs/cgroup/{name}": text + "\n" for name, text in files.items()}
    for name, text in (tree | {"proc/self/cgroup": groups, "proc/self/mountinfo": mounts}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.sampled
@pytest.mark.parametrize(("groups", "mounts", "files", "memory", "cpus"), CASES.values(), ids=CASES)
def test_limits(tmp_path: Path, groups, mounts, files, memory, cpus) -> None:
    write_tree(tmp_path, groups, mounts, files)
    assert (cgroups.memory_limit(str(tmp_path)), cgroups.cpu_limit(str(tmp_path))) == (memory, cpus)


@pytest.mark.parametrize(("own", "parent", "lowest"), [("max", "max", None), ("max", "300", 300), ("200", "300", 200)])
def test_memory_high_is_the_lowest_of_the_group_and_its_ancestors(tmp_path: Path, own, parent, lowest) -> None:
    write_tree(tmp_path, "0::/a/b\n", V2, {"a/b/memory.high": own, "a/memory.high": parent, "a/memory.max": "1"})
    assert cgroups.memory_high(str(tmp_path)) == lowest


def test_a_system_without_cgroups_has_no_limits(tmp_path: Path) -> None:
    assert (cgroups.memory_limit(str(tmp_path)), cgroups.cpu_limit(str(tmp_path))) == (None, None)


@pytest.mark.parametrize(("quota", "count"), [(None, 8), (0.5, 1), (3.9, 3), (64, 8)])
def test_the_cpu_count_is_the_smaller_of_affinity_and_quota(monkeypatch: pytest.MonkeyPatch, quota, count) -> None:
    monkeypatch.setattr("os.sched_getaffinity", lambda _: range(8), raising=False)
    monkeypatch.setattr(cgroups, "cpu_limit", lambda: quota)
    assert platform.cpu_count() == count


def test_memory_is_the_smaller_of_physical_memory_and_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sysconf", lambda _: 1000)
    for limit, expected in ((None, 1_000_000), (5000, 5000), (1 << 62, 1_000_000)):
        monkeypatch.setattr(cgroups, "memory_limit", lambda limit=limit: limit)
        assert platform.memory_bytes() == expected


@pytest.mark.parametrize(
    ("groups", "mounts", "directory"), [("0::/a/b\n", V2, "a"), (V1_GROUPS, V1.format("/"), "cpu,cpuacct/a")]
)
def test_throttling_is_that_of_the_group_with_the_quota(tmp_path: Path, groups, mounts, directory) -> None:
    stat = "usage_usec 5\nnr_periods {}\nnr_throttled {}\nthrottled_usec 9"
    write_tree(
        tmp_path, groups, mounts, {f"{directory}/cpu.stat": stat.format(80, 20), f"{directory}/b/cpu.stat": stat.format(0, 0)}
    )
    assert cgroups.cpu_throttling(str(tmp_path)) == (80, 20)
