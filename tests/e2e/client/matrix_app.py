"""One application for WSGI, ASGI and Celery, which starts its client on import."""

import asyncio
import atexit
import json
import os
import sys
import threading
from contextlib import ExitStack
from wsgiref.simple_server import make_server

from pyconsul_client import SyncClient

NAME = os.environ["APP_NAME"]
consul, stack, pushed = SyncClient(), ExitStack(), {}


def register():
    stack.enter_context(consul.registration({"Name": NAME}, ttl=3))
    atexit.register(stack.close)


if (uwsgi := sys.modules.get("uwsgi")) and not uwsgi.worker_id():
    if uwsgi.masterpid():  # The master runs no atexit functions.
        import uwsgidecorators

        uwsgidecorators.postfork(register)
    else:
        uwsgi.post_fork_hook = register
else:
    register()
query = consul.queries.kv_key(f"{NAME}/setting")
consul.view(query, lambda pair: pushed.update(text=pair.text))
setting = consul.view(query)
setting.wait_ready(timeout=60)


def fence():
    with consul.lock(f"{NAME}/lock", timeout=60) as lock:
        lock.check()
        return lock.fence


ROUTES = {
    "/pushed": lambda: pushed.get("text"),
    "/setting": lambda: setting.data.text,
    "/ports": lambda: [e.service.port for e in consul.health.service("db").value],
    "/fence": fence,
    "/loop": lambda: asyncio._get_running_loop() is not None,  # Django tests this.
}


def respond(path):
    return json.dumps([os.getpid(), ROUTES[path]()])


def wsgi(environ, start_response, respond=respond):
    body = respond(environ["PATH_INFO"]).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]


async def asgi(scope, receive, send):
    if scope["type"] == "lifespan":
        for step in ("startup", "shutdown"):
            await receive()
            if step == "shutdown":
                stack.close()  # uvicorn's workers run no atexit functions.
            await send({"type": f"lifespan.{step}.complete"})
    else:
        body = await asyncio.to_thread(respond, scope["path"])
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": body.encode()})


if NAME == "celery":
    from celery import Celery, signals

    celery = Celery(broker="memory://", backend=f"file://{os.getcwd()}")
    celery.conf.broker_transport_options = {"polling_interval": 0.02}
    celery.conf.worker_prefetch_multiplier = 0
    task = celery.task(respond)

    @signals.worker_ready.connect
    def turn_requests_into_tasks(**_):
        def in_child(path):
            return task.delay(path).get(60, interval=0.02, disable_sync_subtasks=False)

        port = int(os.environ["APP_PORT"])
        server = make_server("127.0.0.1", port, lambda *call: wsgi(*call, in_child))
        threading.Thread(target=server.serve_forever, daemon=True).start()
