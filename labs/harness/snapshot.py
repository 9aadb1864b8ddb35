"""A snapshot of a folder that is restored as a hypervisor restores a disk.

Files keep their inodes and creation times, so a program cannot tell the result from its own past.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path


class Snapshot:
    """No process may write to `folder` while the snapshot is taken or restored."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        paths = sorted(folder.rglob("*"))
        self._folders = {path: path.stat() for path in paths if path.is_dir()}
        self._files = [(path, path.stat(), path.read_bytes()) for path in paths if path.is_file()]
        # A hard link keeps the inode of a file that is deleted or replaced later.
        self._links = Path(tempfile.mkdtemp(dir=folder.parent))
        for number, (path, _, _) in enumerate(self._files):
            os.link(path, self._links / str(number))

    def restore(self) -> None:
        """This works once."""
        for path in sorted(self.folder.rglob("*"), reverse=True):
            if not path.is_dir():
                path.unlink()
            elif path not in self._folders:
                path.rmdir()
        for path, stat in self._folders.items():
            path.mkdir(stat.st_mode, exist_ok=True)
        for number, (path, stat, content) in enumerate(self._files):
            os.link(self._links / str(number), path)
            path.write_bytes(content)
            os.utime(path, ns=(stat.st_atime_ns, stat.st_mtime_ns))
        shutil.rmtree(self._links)
