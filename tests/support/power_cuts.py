"""Record a function's file operations, and rebuild what a crash at each could leave.

After a power cut, a file has the content of its last sync. A change of a directory is
certain only after that directory's sync; until then, each change is kept or lost
independently of the others. A rename is atomic.
"""

import os
import stat
from pathlib import Path
from random import Random
from unittest import mock

_OPERATIONS = ("fsync", "link", "mkdir", "rename", "replace", "rmdir", "unlink")


class PowerCuts:
    """Collects ``images``, which map paths to bytes, or to ``None`` for a directory."""

    def __init__(self, root, mixtures):
        self._root, self._mixtures, self._rng = root, mixtures, Random(0)
        self._open = {}  # Open descriptors keep inode numbers from being reused.
        self._top = self._pin(root)
        self._initial = self._names = self._scan()
        self._synced = {inode: self._content(inode) for inode in self._open}
        self._changes = []
        self.images, self.steps = {}, 0

    def record(self, function):
        hooks = {name: self._hook(getattr(os, name)) for name in _OPERATIONS}
        try:
            with mock.patch.multiple(os, **hooks):
                function()
            self._observe()
            self.final = self._image(lambda: False, self._synced_content)
        finally:
            for descriptor in self._open.values():
                os.close(descriptor)

    def _hook(self, operation):
        def hooked(*args, **kwargs):
            self._observe()
            result = operation(*args, **kwargs)
            if operation.__name__ == "fsync":
                inode = os.fstat(args[0]).st_ino
                self._synced[inode] = self._content(inode)
                for change in self._changes:
                    if inode in {
                        parent for parent, _ in change["added"] or change["gone"]
                    }:
                        change["is_durable"] = True
            return result

        return hooked

    def _pin(self, path):
        inode = os.lstat(path).st_ino
        if inode not in self._open:
            self._open[inode] = os.open(path, os.O_RDONLY)
        return inode

    def _scan(self):
        return {
            (self._pin(parent), name): self._pin(Path(parent, name))
            for parent, directories, files in os.walk(self._root)
            for name in directories + files
        }

    def _content(self, inode):
        found = os.fstat(self._open[inode])
        if stat.S_ISDIR(found.st_mode):
            return None
        return os.pread(self._open[inode], found.st_size, 0)

    def _synced_content(self, inode):
        content = self._content(inode)
        return None if content is None else self._synced.get(inode, b"")

    def _observe(self):
        before, self._names = self._names, self._scan()
        for inode in {inode for _, inode in before.items() ^ self._names.items()}:
            old = {name for name, one in before.items() if one == inode}
            new = {name for name, one in self._names.items() if one == inode}
            # The rename that replaces a file also removes that file's name.
            gone = {name for name in old - new if name not in self._names}
            if gone or new - old:
                change = {"inode": inode, "added": new - old, "gone": gone}
                self._changes.append(change | {"is_durable": False})
        self.steps += 1
        images = [self._image(lambda: True, self._content)]  # Only the process died.
        images.append(self._image(lambda: False, self._synced_content))
        images += (
            self._image(lambda: self._rng.random() < 0.6, self._synced_content)
            for _ in range(self._mixtures)
        )
        for image in images:
            # Temporary files have random names.
            key = frozenset(i for i in image.items() if not i[0].endswith(".tmp"))
            self.images.setdefault(key, image)

    def _image(self, is_kept, content):
        names = dict(self._initial)
        for change in self._changes:
            if change["is_durable"] or is_kept():
                for name in change["gone"]:
                    if names.get(name) == change["inode"]:
                        del names[name]
                names |= dict.fromkeys(change["added"], change["inode"])
        image, todo = {}, [(self._top, "")]
        while todo:
            directory, prefix = todo.pop()
            for (parent, name), inode in names.items():
                if parent == directory:
                    image[prefix + name] = content(inode)
                    todo.append((inode, f"{prefix}{name}/"))
        return image


def write_image(image, root):
    """Create a directory with the files of an image."""
    root.mkdir(parents=True)
    for name, content in sorted(image.items()):
        if content is None:
            (root / name).mkdir()
        else:
            (root / name).write_bytes(content)


def read_image(root):
    """Return the image of a directory as it is now."""
    return {
        path.relative_to(root).as_posix(): None if path.is_dir() else path.read_bytes()
        for path in root.rglob("*")
    }
