"""Files that root restores or copies into a data directory belong to the directory's owner, or are reported."""

import os

import pytest

from ayder.cli.main import main
from ayder.config.loading import load_config
from ayder.node.offline.restore import restore
from ayder.node.offline.verify import verify
from ayder.storage.filesystem.ownership import unusable_files
from tests.support.archiving import archived, archiving, restored
from tests.support.backups import download

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")

USER = 54321


def mount_point(path):
    (path / "lost+found").mkdir(mode=0o700, parents=True)
    os.chown(path, USER, USER)
    return path


@pytest.mark.slow
async def test_every_kind_of_restore_gives_its_files_to_the_owner(tmp_path, capsys):
    async with archiving(tmp_path / "data") as node:
        await node.produce("t", b"tea")
        await node.call("PUT", "/kv/app/key", b"value", ok=200)
        await download(node, tmp_path / "backup.tar")
        await archived(node)

    targets = [restored(tmp_path / "archive", mount_point(tmp_path / "0"))]
    for source, skip_damaged in (("backup.tar", False), ("data", False), ("data", True)):
        targets.append(mount_point(tmp_path / str(len(targets))))
        config = load_config({"storage.data_dir": str(targets[-1])}, {}, "")
        restore(str(tmp_path / source), config, new_cluster=True, incarnation=1, skip_damaged=skip_damaged)
    for target in targets:
        foreign = [path.name for path in target.rglob("*") if (path.stat().st_uid, path.stat().st_gid) != (USER, USER)]
        assert foreign == ["lost+found"]
        assert not verify(str(target)).damages

    os.chown(target / "log/meta", 0, 0)
    capsys.readouterr()
    assert main(["verify", str(target)]) == 0
    assert f"cannot use {target}/log/meta; run `chown -R {USER} {target}`" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "group", "mode", "is_usable"),
    [
        ("lock", 0, 0o644, False),
        ("lock", 0, 0o666, True),
        ("lock", USER, 0o660, True),
        ("lock", USER, 0o646, False),
        ("token", 0, 0o600, False),
        ("token", 0, 0o644, True),
        ("notes.txt", 0, 0o600, True),
    ],
)
def test_a_file_of_another_user_needs_the_access_that_the_node_uses(tmp_path, name, group, mode, is_usable):
    path = mount_point(tmp_path) / name
    path.touch()
    os.chown(path, 0, group)
    path.chmod(mode)
    assert unusable_files(str(tmp_path)) == ([] if is_usable else [str(path)])
