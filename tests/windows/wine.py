"""Install Windows Python under Wine, and run it.

    python tests/windows/wine.py install      installs into the cache
    python tests/windows/wine.py python ARGS  runs it with this checkout's source
    python tests/windows/wine.py env DIR      creates a prefix, prints its variables
    python tests/windows/wine.py wheel DIR    installs the wheel into that prefix

It needs Debian's wine, wine64 and binutils, micromamba and uv. The cache is the
directory in PYCONSUL_WINE_CACHE, or else build/wine. Windows Python does not start if
one of its standard streams is a regular Linux file, so use pipes.
"""

import fcntl
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CACHE = Path(os.environ.get("PYCONSUL_WINE_CACHE") or ROOT / "build/wine").resolve()
PYTHON = CACHE / "python"
TEMPLATE = CACHE / "prefix"
VERSION = "3.14"
VENV = r"C:\Program Files\pyconsul"
WINE = "/usr/lib/wine/wine64"
WINESERVER = "/usr/lib/wine/wineserver"
FOR_WINDOWS = (
    "--python-platform=x86_64-pc-windows-msvc",
    f"--python-version={VERSION}",
    "--only-binary=:all:",
)
TEST_PACKAGES = ("pip", "pytest", "pytest-timeout")
# Wheels with Rust code import this function, which Wine 8 has under an older name.
RANDOM_BYTES = """LIBRARY bcryptprimitives.dll
EXPORTS
ProcessPrng = advapi32.SystemFunction036
"""


def windows_path(path):
    return "Z:" + str(path).replace("/", "\\")


def variables(prefix):
    """Return the environment variables that Wine needs."""
    return {
        "WINEPREFIX": str(prefix),
        "WINEPATH": ";".join(map(windows_path, (PYTHON, PYTHON / "Library/bin"))),
        # Wine would offer to download Mono and Gecko.
        "WINEDLLOVERRIDES": "mscoree=;mshtml=;winemenubuilder.exe=",
        "WINEDEBUG": "-all",
        "LC_ALL": "C.UTF-8",
    }


def environment(prefix):
    """Return this process's environment, as a Windows program should see it."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if name not in ("SHELL", "DISPLAY", "VIRTUAL_ENV")
        and not name.startswith("PYTHON")
    }
    return kept | variables(prefix)


def quietly(*argv, **options):
    # Wine's services outlive the command, and would keep a pipe open.
    with tempfile.TemporaryFile() as log:
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options
        )
        log.seek(0)
        if done.returncode:
            raise RuntimeError(f"{argv} failed:\n{log.read().decode(errors='replace')}")


def uv(*arguments):
    quietly(sys.executable, "-m", "uv", *arguments)


def install_python():
    quietly(
        *("micromamba", "create", "--yes", "--platform=win-64"),
        *("--channel=conda-forge", f"--prefix={PYTHON}", f"python={VERSION}"),
    )


def install_packages():
    uv(
        *("pip", "install", f"--target={PYTHON}/Lib/site-packages", *FOR_WINDOWS),
        *("--link-mode=copy", "-r", ROOT / "pyproject.toml", *TEST_PACKAGES),
    )
    shutil.copy(HERE / "wine_workarounds.py", PYTHON / "Lib/sitecustomize.py")


def install_template():
    env = environment(TEMPLATE)
    quietly(WINE, "wineboot", "--init", env=env)
    quietly(WINE, "winecfg", "-v", "win10", env=env)
    quietly(WINESERVER, "--wait", env=env)


def install_random_bytes():
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "exports.def").write_text(RANDOM_BYTES)
        library = TEMPLATE / "drive_c/windows/system32/bcryptprimitives.dll"
        quietly(
            *("ld", "-m", "i386pep", "--dll", "--entry=0", "-o", library),
            "exports.def",
            cwd=directory,
        )


def install():
    """Fill the cache. A step runs again only if its input has changed."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    workarounds = (HERE / "wine_workarounds.py").read_text()
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for step, inputs in (
            (install_python, VERSION),
            (install_packages, (project["dependencies"], TEST_PACKAGES, workarounds)),
            (install_template, WINE),
            (install_random_bytes, RANDOM_BYTES),
        ):
            stamp = CACHE / f"{step.__name__}.done"
            if not stamp.exists() or stamp.read_text() != repr(inputs):
                step()
                stamp.write_text(repr(inputs))


def create_prefix(prefix):
    """Create a Windows machine with its own registry, drive C and Wine server."""
    drive = prefix / "drive_c"
    (prefix / "dosdevices").mkdir(parents=True)
    (prefix / "dosdevices/c:").symlink_to("../drive_c")
    (prefix / "dosdevices/z:").symlink_to("/")
    for file in (*TEMPLATE.glob("*.reg"), TEMPLATE / ".update-timestamp"):
        shutil.copy(file, prefix)
    shutil.copytree(TEMPLATE / "drive_c/users", drive / "users", symlinks=True)
    for name in ("ProgramData", "Program Files"):
        (drive / name).mkdir()
    (drive / "windows").symlink_to(TEMPLATE / "drive_c/windows")


def start(prefix):
    """Start the Wine server, whose sockets are in the current network namespace."""
    env = environment(prefix)
    quietly(WINESERVER, "--persistent", env=env)
    quietly(WINE, "cmd", "/C", "exit", env=env)


def stop(prefix):
    """End every process of this prefix."""
    for flag in ("--kill", "--wait"):
        subprocess.run([WINESERVER, flag], env=environment(prefix), check=False)


def install_wheel(prefix):
    """Build the wheel, and install it with pip into a virtual environment."""
    env = environment(prefix)
    with tempfile.TemporaryDirectory() as directory:
        uv("build", "--wheel", f"--out-dir={directory}", ROOT)
        (wheel,) = Path(directory).glob("*.whl")
        venv = ("-m", "venv", "--system-site-packages", "--without-pip", VENV)
        pip = ("-m", "pip", "install", "--no-index", "--no-compile")
        for argv in (
            (PYTHON / "python.exe", *venv),
            (program("python"), *pip, windows_path(wheel)),
        ):
            done = subprocess.run(
                [WINE, *argv], env=env, input="", capture_output=True, text=True
            )
            if done.returncode:
                raise RuntimeError(f"{argv} failed:\n{done.stdout}{done.stderr}")


def program(name):
    """Return the path of a program that `install_wheel` has installed."""
    return rf"{VENV}\Scripts\{name}.exe"


def source_path():
    build = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]
    return ";".join(windows_path(ROOT / d) for d in build["build"]["dev-mode-dirs"])


def main():
    match sys.argv[1:]:
        case ["install"]:
            install()
        case ["python", *arguments]:
            env = environment(os.environ.get("WINEPREFIX") or TEMPLATE)
            env["PYTHONPATH"] = source_path()
            os.execve(WINE, [WINE, PYTHON / "python.exe", *arguments], env)
        case ["env", directory]:
            prefix = Path(directory).resolve()
            if not prefix.exists():
                create_prefix(prefix)
                start(prefix)
            print("unset SHELL DISPLAY PYTHONPATH PYTHONDONTWRITEBYTECODE VIRTUAL_ENV")
            for name, value in variables(prefix).items():
                print(f"export {name}={shlex.quote(value)}")
        case ["wheel", directory]:
            install_wheel(Path(directory).resolve())
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
