"""Real servers as a tool's child, and the forms in which users write their commands.

Each request or task calls a socket of the test with the server's release, and runs
until the test responds. The test thereby controls what is in flight during a stop.
"""

import contextlib
import glob
import json
import os
import re
import select
import shlex
import shutil
import signal
import socket
import struct
import time

import polling
import psutil
import pytest
from envconsul_process import put
from running_agent import free_port
from supervised_scene import BIN
from system_features import is_gone

FORMS = "word", "string", "shell string", "list", "script", "script as word"
TOOLS = "envconsul", "pyconsul-template"


def installed(name):
    """Return a program's path. Debian adds a version to the name of php-fpm."""
    folders = [BIN, *os.get_exec_path(), "/usr/sbin"]
    for pattern in (name, f"{name}[0-9].[0-9]"):
        for folder in folders:
            if found := glob.glob(f"{folder}/{pattern}"):
                return found[0]
    pytest.skip(f"{name} is not installed")


def write_script(path, text, shell="sh"):
    path.write_text(f"#!{shutil.which(shell)}\n{text}\n")
    path.chmod(0o755)
    return f"./{path.name}"


def descendants(process):
    return psutil.Process(process.pid).children(recursive=True)


def kill_all(processes):
    # A running master would replace a killed worker.
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for each in processes:
            with contextlib.suppress(psutil.Error):
                each.send_signal(number)


def assert_gone(processes):
    def remaining():
        return [each for each in processes if not is_gone(each.pid)]

    polling.until(lambda: not remaining(), lambda: f"{remaining()} remain", 20)


class Server:
    """A program that serves HTTP. ``{value}`` in its configuration is the release."""

    name = ""
    file = ""
    from_environment = ""
    kill_signal, reload_signal = "SIGTERM", "SIGHUP"
    stopping = ""
    """What the program logs when it begins to stop."""
    drains = True
    """Whether the program alone finishes a running request at ``kill_signal``."""

    def __init__(self, scene):
        self.scene, self.folder = scene, scene.folder
        self.port, self.log = free_port(), scene.folder / "log"
        self.gate = scene.cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.gate_url = f"http://127.0.0.1:{self.gate.getsockname()[1]}"
        # Python would take two releases of the same second for the same file.
        (self.folder / "__pycache__").touch()
        self.seen = set()
        scene.cleanup.callback(lambda: kill_all(self.seen))

    def configure(self):
        (self.folder / self.file).write_text(self.config(self.from_environment))

    def set_release(self, number):
        put(self.scene.agent, app__v=str(number))

    def command(self, form):
        line = shlex.join(self.argv)
        start = self.folder / "start"
        match form:
            case "word":
                return write_script(start, f"exec {line}")
            case "string":
                return line
            case "shell string":
                return f"cd . && {line}"
            case "list":
                return self.argv
            case "script":
                return [write_script(start, f"{line}\ntouch continued")]
            case "script as word":
                return write_script(start, f"{line}\nexit", "bash")

    def start(self, tool, command, *, has_terminal=False, **keys):
        """Start the tool. The template tool reloads the program if it can."""
        child = {"command": command, "kill_signal": self.kill_signal}
        child |= {"kill_timeout": "10m", **keys}
        self.reloads = tool != "envconsul" and bool(self.reload_signal)
        if tool == "envconsul":
            self.configure()
            settings = {"prefix": {"path": "app"}}
        else:
            contents = self.config('{{ key "app/v" }}')
            settings = {"template": {"contents": contents, "destination": self.file}}
            child |= {"reload_signal": self.reload_signal} if self.reloads else {}
        (self.folder / "c.json").write_text(json.dumps(settings | {"exec": child}))
        self.set_release(1)
        with self.log.open("ab") as log:
            options = {"stdout": log, "stderr": log, "has_terminal": has_terminal}
            self.tool = self.scene.run(tool, "-config=c.json", **options)
        self.until_serves(1)

    def processes(self):
        """Return the tool's descendants, which are killed after the test."""
        self.seen.update(found := descendants(self.tool))
        return found

    def masters(self):
        own = {}
        for each in self.processes():
            with contextlib.suppress(psutil.Error):
                if self.name in each.name():
                    own[each.pid] = each.ppid()
        return {pid for pid, parent in own.items() if parent not in own}

    def submit(self):
        """Send a request, and return the connection on which its result arrives."""
        client = socket.create_connection(("127.0.0.1", self.port), 60)
        client.sendall(self.request())
        return client

    def request(self):
        return b"GET / HTTP/1.0\r\n\r\n"

    def _try_to_begin(self):
        client = self.scene.cleanup.enter_context(self.submit())
        if self.gate not in select.select([self.gate, client], [], [], 60)[0]:
            return None
        call = self.scene.cleanup.enter_context(self.gate.accept()[0])
        with call.makefile("rb") as lines:
            head = b"".join(iter(lines.readline, b"\r\n"))
        return Work(int(re.search(rb"(\d)(:00)? HTTP", head)[1]), call, client)

    def begin(self):
        """Return a request or task once the server is running it."""
        return self._until(self._try_to_begin)

    def until_serves(self, release):
        def serves():
            work = self.begin()
            return work.finish() and work.release == release

        self._until(serves)
        self.processes()

    def _until(self, condition):
        return polling.until(condition, self.log.read_text, 60, OSError)

    def finishes_work(self, stop):
        """Return whether a request that is running during ``stop`` gets its result."""
        work, before = self.begin(), self.log.read_text().count(self.stopping)
        self.processes()
        stop()
        # While gunicorn reloads, it waits for this work before it logs the signal.
        for _ in polling.attempts(3 if self.reloads else 60):
            if self.log.read_text().count(self.stopping) > before:
                break
        time.sleep(0.2)  # A signal that aborts the work needs time to take effect.
        return work.finish()

    def stop(self):
        """The tools forward SIGTERM, and send ``kill_signal`` at SIGINT."""
        is_forwarded = self.kill_signal == "SIGTERM"
        self.tool.send_signal(signal.SIGTERM if is_forwarded else signal.SIGINT)


class Work:
    """A request or task that is waiting for the test."""

    def __init__(self, release, call, client):
        self.release, self._call, self._client = release, call, client

    def finish(self):
        """Let the work end, and return whether its result arrives."""
        with self._call, self._client, contextlib.suppress(OSError):
            self._call.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: 8\r\n\r\nfinished")
            self._call.shutdown(socket.SHUT_WR)
            return b"finished" in self.result()
        return False

    def result(self):
        return b"".join(iter(lambda: self._client.recv(4096), b""))


class PhpFpm(Server):
    """It starts a session even in the foreground."""

    name, file, from_environment = "php-fpm", "fpm.conf", "${v}"
    kill_signal, reload_signal, stopping = "SIGQUIT", "SIGUSR2", "Finishing ..."

    @property
    def argv(self):
        return [installed("php-fpm"), "-n", "-R", "-F", "-y", f"{self.folder}/fpm.conf"]

    def config(self, value):
        call = f'file_get_contents("{self.gate_url}/" . getenv("RELEASE"))'
        (self.folder / "index.php").write_text(f"<?php echo {call};")
        return (
            f"[global]\nerror_log = {self.log}\nprocess_control_timeout = 600\n"
            f"[www]\nlisten = 127.0.0.1:{self.port}\npm = static\npm.max_children = 2\n"
            f"env[RELEASE] = {value}\n"
        )

    def request(self):
        """Return the FastCGI records that begin a request, and end its input."""
        pairs = {"SCRIPT_FILENAME": f"{self.folder}/index.php", "REQUEST_METHOD": "GET"}
        parameters = b"".join(
            struct.pack("!BI", len(name), len(text) | 1 << 31) + (name + text).encode()
            for name, text in pairs.items()
        )
        records = (1, struct.pack("!H6x", 1)), (4, parameters), (4, b""), (5, b"")
        return b"".join(
            struct.pack("!BBHH2x", 1, kind, 1, len(body)) + body
            for kind, body in records
        )


class Nginx(Server):
    """Its only setting from the environment is the time zone, which is the release."""

    name, file, from_environment = "nginx", "nginx.conf", "$time_iso8601"
    kill_signal, stopping = "SIGQUIT", "gracefully shutting down"

    @property
    def argv(self):
        return [installed("nginx"), "-e", "stderr", "-p", ".", "-c", "nginx.conf"]

    def set_release(self, number):
        if not self.reloads:
            put(self.scene.agent, app__TZ=f"UTC-{number}")
        else:
            super().set_release(number)

    def config(self, value):
        kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
        paths = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
        return (
            "daemon off; env TZ; pid nginx.pid; error_log stderr notice; events {}\n"
            f"http {{ access_log off; {paths} server {{ listen 127.0.0.1:{self.port};\n"
            f"location / {{ proxy_pass {self.gate_url}/{value}; }} }} }}\n"
        )


class Gunicorn(Server):
    """It reads ``gunicorn.conf.py`` by default, so its command can be its name."""

    name, file, from_environment = "gunicorn", "gunicorn.conf.py", "os.environ['v']"
    stopping = "Handling signal: term"

    @property
    def argv(self):
        return [installed("gunicorn"), "--config", self.file]

    def command(self, form):
        is_word = form == "word" and self.argv[0].endswith("gunicorn")
        return "gunicorn" if is_word else super().command(form)

    def config(self, value):
        (self.folder / "site_app.py").write_text(
            "import os, urllib.request\n"
            "def app(_, start):\n"
            f"    body = urllib.request.urlopen('{self.gate_url}/' + os.environ['R'])\n"
            "    start('200 OK', [])\n"
            "    return [body.read()]\n"
        )
        return (
            f"import os\nraw_env = ['R=' + str({value})]\nwsgi_app = 'site_app:app'\n"
            f"bind = '127.0.0.1:{self.port}'\ntimeout = graceful_timeout = 600\n"
        )


class Timeout(Gunicorn):
    """``timeout`` starts a process group."""

    @property
    def argv(self):
        return [installed("timeout"), "1h", *super().argv]


class Su(Gunicorn):
    """``su -c`` starts a session, and kills its command 2 s after a stop signal."""

    reload_signal, drains = "", False

    @property
    def argv(self):
        if os.getuid():
            pytest.skip("su needs root")
        line = f"{shlex.join(super().argv)}; exit"
        return [installed("su"), "-m", "--shell", installed("bash"), "-c", line]


class Celery(Server):
    """Its workers die at SIGTERM, whereas their master waits for the running task.

    Its queue is a directory, and each task returns its result on a connection.
    """

    name, file, from_environment = "celery", "tasks.py", "os.environ['v']"
    reload_signal, stopping = "", "Warm shutdown"

    def __init__(self, scene):
        super().__init__(scene)
        (queue := self.folder / "queue").mkdir()
        folders = "data_folder_in", "data_folder_out", "control_folder"
        options = dict.fromkeys(folders, str(queue)) | {"polling_interval": 0.05}
        options["control_folder"] = str(self.folder / "control")
        self.settings = {
            "broker_url": "filesystem://",
            "broker_transport_options": options,
            "worker_enable_remote_control": False,
        }

    @property
    def argv(self):
        quiet = "--without-gossip", "--without-mingle", "--without-heartbeat"
        return [installed("celery"), "-A", "tasks", "worker", "-c", "1", *quiet]

    def config(self, value):
        return (
            "import celery, os, socket, urllib.request\n"
            f"app = celery.Celery(changes={self.settings})\n"
            "@app.task(name='work')\n"
            "def work(port):\n"
            "    with socket.create_connection(('127.0.0.1', port)) as result:\n"
            f"        url = '{self.gate_url}/' + str({value})\n"
            "        result.sendall(urllib.request.urlopen(url).read())\n"
        )

    def submit(self):
        from celery import Celery

        # The worker crashes if it finds a message that is still being written.
        (outbox := self.folder / "outbox").mkdir(exist_ok=True)
        options = self.settings["broker_transport_options"]
        options = options | {"data_folder_out": str(outbox)}
        settings = self.settings | {"broker_transport_options": options}
        with (
            socket.create_server(("127.0.0.1", 0)) as results,
            Celery(set_as_current=False, changes=settings) as app,
        ):
            app.send_task("work", [results.getsockname()[1]])
            for message in outbox.iterdir():
                message.rename(self.folder / "queue" / message.name)
            results.settimeout(60)
            return results.accept()[0]


class Apache(Server):
    """When it stops, it sends SIGTERM to its whole process group."""

    name, file = "apache2", "apache.conf"

    @property
    def argv(self):
        return [
            installed("apache2"),
            "-DFOREGROUND",
            "-f",
            f"{self.folder}/apache.conf",
        ]

    def config(self, _):
        modules = "".join(
            f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
            for name in ("mpm_prefork", "authz_core", "proxy", "proxy_http")
        )
        return (
            f"{modules}ServerRoot {self.folder}\nServerName localhost\nPidFile pid\n"
            f"Listen 127.0.0.1:{self.port}\nErrorLog log\nStartServers 1\n"
            f"User #65534\nGroup #65534\nProxyPass / {self.gate_url}/${{v}}\n"
        )


PROGRAMS = {
    "php-fpm": PhpFpm,
    "nginx": Nginx,
    "gunicorn": Gunicorn,
    "celery": Celery,
    "timeout": Timeout,
    "su": Su,
}
