"""A restored folder has its old content in its old inodes."""

import tempfile
import unittest
from pathlib import Path

from .snapshot import Snapshot


def described(folder):
    return {
        path: path.is_file() and (path.read_bytes(), path.stat().st_ino, path.stat().st_mtime_ns)
        for path in folder.rglob("*")
    }


class Snapshots(unittest.TestCase):
    def test_changed_replaced_deleted_and_new_files_go_back(self):
        with tempfile.TemporaryDirectory() as disk:
            folder = Path(disk, "data")
            (folder / "old").mkdir(parents=True)
            for name in ("changed", "replaced", "old/deleted"):
                (folder / name).write_text(name)
            before, snapshot = described(folder), Snapshot(folder)
            (folder / "changed").write_text("a longer content")
            (folder / "new").mkdir()
            for name in ("new/file", "replacement"):
                (folder / name).write_text(name)
            (folder / "replacement").rename(folder / "replaced")
            (folder / "old/deleted").unlink()
            (folder / "old").rmdir()
            snapshot.restore()
            self.assertEqual(described(folder), before)
            self.assertEqual(list(Path(disk).iterdir()), [folder])
