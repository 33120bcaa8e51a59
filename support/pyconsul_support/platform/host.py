"""Resource limits of this process, and facts about the host."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from psutil import Process

HAS_SYSLOG = sys.platform != "win32"
"""Whether the system has a local syslog daemon."""
_OPEN_MAX = 10240
"""The soft limit that macOS accepts if it rejects more. Source: its setrlimit(2)."""
_STACK_BYTES = 8 << 20
"""The default stack limit of Linux."""
_MACHINE_IDS = (
    "/sys/class/dmi/id/product_uuid",
    "/etc/machine-id",
    "/var/lib/dbus/machine-id",
)


def open_files_limit() -> int:
    """Return the soft limit on open files and sockets, or 0 if there is none."""
    if sys.platform == "win32":
        return 0
    else:
        import resource

        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return 0 if soft == resource.RLIM_INFINITY else soft


def raise_open_files_limit(wanted: int | None = None) -> None:
    """Raise the soft limit on open files toward ``wanted``, or to the hard limit."""
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        unlimited = resource.RLIM_INFINITY
        if wanted is None or (hard != unlimited and hard < wanted):
            wanted = hard
        if soft != unlimited and (wanted == unlimited or soft < wanted):
            for limit in (wanted, max(soft, _OPEN_MAX)):
                with contextlib.suppress(OSError, ValueError):
                    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                    return


def bound_recursion() -> None:
    """Give this thread no deeper recursion than the default stack allows.

    Only the C stack limits the depth of a JSON or msgpack decoder, and each byte of
    nested input takes about 350 bytes of it. Children inherit the resource limit, so
    that stays unchanged.
    """
    if _has_large_stack():
        # A build can lack a working ctypes, and Python 3.14.0 lacks the function.
        with contextlib.suppress(ImportError, AttributeError, OSError):
            _protect_stack()


def unbound_recursion() -> None:
    """Give this thread its whole stack again, which foreign code can need."""
    if _has_large_stack():
        with contextlib.suppress(ImportError, AttributeError, OSError):
            import ctypes

            python = ctypes.PyDLL(None)
            python.PyThreadState_Get.restype = ctypes.c_void_p
            state = ctypes.c_void_p(python.PyThreadState_Get())
            python.PyUnstable_ThreadState_ResetStackProtection(state)


def bound_thread_stacks() -> None:
    """Give new threads the default stack, which can be too small for foreign code."""
    if _has_large_stack():
        import threading

        threading.stack_size(_STACK_BYTES)


def _has_large_stack() -> bool:
    if sys.platform == "linux":
        import resource

        soft, _ = resource.getrlimit(resource.RLIMIT_STACK)
        return soft == resource.RLIM_INFINITY or soft > _STACK_BYTES
    else:
        return False


def _protect_stack() -> None:
    import ctypes
    from ctypes import byref, c_size_t, c_void_p

    libc, python = ctypes.CDLL(None), ctypes.PyDLL(None)
    libc.pthread_self.restype = python.PyThreadState_Get.restype = c_void_p
    attributes = (c_size_t * 16)()  # pthread_attr_t has at most 64 bytes.
    if libc.pthread_getattr_np(c_void_p(libc.pthread_self()), attributes) != 0:
        return  # The interpreter has failed in the same way, and assumes a small stack.
    start, size = c_size_t(), c_size_t()
    libc.pthread_attr_getstack(attributes, byref(start), byref(size))
    libc.pthread_attr_destroy(attributes)
    if size.value > _STACK_BYTES:
        python.PyUnstable_ThreadState_SetStackProtection(
            c_void_p(python.PyThreadState_Get()),
            c_void_p(start.value + size.value - _STACK_BYTES),  # The stack grows down.
            c_size_t(_STACK_BYTES),
        )


def open_files(process: Process) -> int:
    """Return the number of a process's descriptors, or of its handles on Windows."""
    if sys.platform == "win32":
        return process.num_handles()
    else:
        return process.num_fds()


def peak_resident_bytes() -> int:
    """Return the most memory that this process has used."""
    if sys.platform == "win32":
        import psutil

        return psutil.Process().memory_info().peak_wset
    else:
        import resource

        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024


def usable_cores() -> int:
    """Return the number of cores on which this process can run."""
    if affinity := getattr(os, "sched_getaffinity", None):
        return len(affinity(0))
    return os.cpu_count() or 1


def cpu_wait_s() -> float:
    """Return how long this thread has waited for a CPU, or 0 if that is unknown."""
    try:
        with open("/proc/thread-self/schedstat", "rb") as file:
            return int(file.read().split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        return 0.0


def raise_thread_priority() -> str:
    """Give the calling thread real-time priority, which new threads do not inherit.

    Return an error message, or ``""`` on success.
    """
    if sys.platform == "linux" and hasattr(os, "sched_setscheduler"):
        try:
            policy = os.SCHED_RR | os.SCHED_RESET_ON_FORK
            os.sched_setscheduler(0, policy, os.sched_param(1))
        except OSError as error:
            needs = "real-time priority requires LimitRTPRIO=1 or root"
            return f"{error.strerror}; {needs}"
        return ""
    else:
        return "real-time priority requires Linux"


def boot_time_clock() -> float:
    """Return monotonic seconds, which include system suspend."""
    if sys.platform == "win32":
        return time.monotonic()
    else:
        # On macOS, CLOCK_MONOTONIC includes sleep, but time.monotonic() does not.
        return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def inodes(directory: str) -> tuple[int, int]:
    """Return the total and free inodes of a file system. Windows has none."""
    if sys.platform == "win32":
        return 0, 0
    else:
        found = os.statvfs(directory)
        return found.f_files, found.f_ffree


def machine_id() -> str:
    """Return this host's product UUID or machine ID, or ``""`` if it has none."""
    import uuid

    if sys.platform == "win32":
        with contextlib.suppress(ValueError):
            key = r"SOFTWARE\Microsoft\Cryptography"
            return str(uuid.UUID(_registry_text(key, "MachineGuid")))
    else:
        for path in _MACHINE_IDS:
            with (
                contextlib.suppress(OSError, ValueError),
                open(path, encoding="ascii") as file,
            ):
                return str(uuid.UUID(file.read(128).strip()))
    return ""


def distribution() -> tuple[str, str, str]:
    """Return the operating system's name, family and version, where they are known."""
    if sys.platform == "win32":
        now = sys.getwindowsversion()
        key = r"SOFTWARE\Microsoft\Windows NT\CurrentVersion"
        family = "Standalone Workstation" if now.product_type == 1 else "Server"
        version = f"{now.major}.{now.minor}.{now.build}"
        return _registry_text(key, "ProductName"), family, version
    else:
        import platform

        system: dict[str, str] = {}
        with contextlib.suppress(OSError):
            system = platform.freedesktop_os_release()
        name = system.get("ID", "")
        family = system.get("ID_LIKE", name).partition(" ")[0]
        return name, family, system.get("VERSION_ID", "")


def nameservers(resolv_conf: str = "/etc/resolv.conf") -> list[str]:
    """Return the addresses of the system's DNS servers."""
    if sys.platform == "win32":
        import itertools
        import winreg

        key = r"SYSTEM\CurrentControlSet\Services\Tcpip\Parameters\Interfaces"
        found: list[str] = []
        with (
            contextlib.suppress(OSError),  # This also ends the enumeration.
            winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, key) as interfaces,
        ):
            for index in itertools.count():
                one = rf"{key}\{winreg.EnumKey(interfaces, index)}"
                text = _registry_text(one, "NameServer")
                text = text or _registry_text(one, "DhcpNameServer")
                found += text.replace(",", " ").split()
        return list(dict.fromkeys(found))
    else:
        try:
            with open(resolv_conf, encoding="utf-8", errors="replace") as file:
                lines = [line.split() for line in file.read(65536).splitlines()]
        except OSError:
            return []
        return [line[1] for line in lines if len(line) > 1 and line[0] == "nameserver"]


def has_browser() -> bool:
    """Return whether a browser can open without taking over the terminal."""
    variables = ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")
    return sys.platform != "linux" or any(map(os.environ.get, variables))


if sys.platform == "win32":

    def _registry_text(key: str, name: str) -> str:
        import winreg

        try:
            with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, key) as opened:
                return str(winreg.QueryValueEx(opened, name)[0])
        except OSError:
            return ""
