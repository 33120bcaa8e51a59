"""Reduce every Python process that runs under ``reduced.py``.

A module is changed when it is imported, so that no program imports more than usual.
"""

import os
import sys

with open(os.environ.get("REDUCED_POSIX_NAMES", os.devnull)) as file:
    MISSING = [line.split(".") for line in file.read().split()]


def remove_names(module):
    for owner, name in MISSING:
        if owner == module.__name__.lstrip("_"):
            vars(module).pop(name, None)
            if name in getattr(module, "__all__", ()):
                module.__all__.remove(name)
    if module is os:
        os.process_cpu_count = os.cpu_count  # Linux's version needs sched_getaffinity.


def disable_linux_calls(ctypes):
    import errno

    def unavailable(*_):
        ctypes.set_errno(errno.ENOSYS)
        return -1

    for name in ("memfd_create", "prctl", "syscall"):
        setattr(ctypes.CDLL, name, staticmethod(unavailable))


def use_other_procfs(psutil):
    psutil.PROCFS_PATH = os.environ.get("REDUCED_POSIX_PROCFS", "/proc")


def reduce_isolated_children(subprocess):
    """The lock's watchdog starts with options that would skip this file."""
    start = subprocess.Popen.__init__

    def start_reduced(self, args, *others, **options):
        if isinstance(args, list) and args[:3] == [sys.executable, "-I", "-S"]:
            args = [sys.executable, "-P", *args[3:]]
        start(self, args, *others, **options)

    subprocess.Popen.__init__ = start_reduced


CHANGES = {
    **{owner: remove_names for owner, _ in MISSING},
    "_signal": remove_names,
    "_socket": remove_names,
    "ctypes": disable_linux_calls,
    "psutil": use_other_procfs,
    "subprocess": reduce_isolated_children,
}


class Loader:
    def __init__(self, loader):
        self.loader = loader

    def create_module(self, spec):
        return self.loader.create_module(spec)

    def exec_module(self, module):
        module.__loader__ = module.__spec__.loader = self.loader
        self.loader.exec_module(module)
        CHANGES[module.__name__](module)


class Finder:
    def find_spec(self, name, path=None, target=None):
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        for finder in later if name in CHANGES else ():
            if spec := finder.find_spec(name, path, target):
                spec.loader = Loader(spec.loader)
                return spec
        return None


for name in CHANGES.keys() & sys.modules.keys():
    CHANGES[name](sys.modules[name])
sys.meta_path.insert(0, Finder())
