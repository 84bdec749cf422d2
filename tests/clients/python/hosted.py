"""Runs the driver or the trials within a request to a web server: hosted.py gthread|gevent|uvicorn driver|trials [ARGUMENT]"""

import io
import os
import pathlib
import signal
import socket
import sys
import threading
import time
import urllib.parse

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))
sys.stdin = io.StringIO(sys.stdin.read())
server, program, master = sys.argv.pop(1), sys.argv.pop(1), os.getpid()
listener = socket.create_server(("127.0.0.1", 0))
# The request waits in the backlog until the server has started.
browser = socket.create_connection(listener.getsockname())
browser.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
urlpatterns = []


def end_with_master():
    while os.getppid() == master:
        time.sleep(0.2)
    os._exit(1)


def view(_request):
    from django.db import connection
    from django.http import HttpResponse

    threading.Thread(target=end_with_master, daemon=True).start()
    ending = signal.SIGKILL
    try:
        if program == "driver":
            import driver

            driver.finish(driver.main(threading.Event()))
        else:
            import trials

            trials.main([], in_server=True)
        connection.cursor().execute("SELECT 1")
        ending = signal.SIGTERM
    finally:
        os.kill(master, ending)
    return HttpResponse()


def django_site():
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.urls import path

    url = urllib.parse.urlsplit(os.environ["DATABASE_URL"])
    address = {"NAME": url.path[1:], "USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
    settings.configure(
        DEBUG=True, SECRET_KEY="test", ROOT_URLCONF=__name__, DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **address}}
    )
    urlpatterns.append(path("", view))
    return get_wsgi_application()


def serve_with_gunicorn():
    from gunicorn.app.base import BaseApplication

    class Application(BaseApplication):
        def load_config(self):
            options = {
                "bind": f"fd://{listener.detach()}",
                "worker_class": server,
                "threads": 4,
                "timeout": 0,
                "control_socket_disable": True,
            }
            for name in options.keys() & self.cfg.settings.keys():
                self.cfg.set(name, options[name])

        def load(self):
            return django_site()

    Application().run()


def serve_with_uvicorn():
    import driver
    import uvicorn

    async def application(_scope, _receive, send):
        await driver.main(threading.Event())
        await send({"type": "http.response.start", "status": 204})
        await send({"type": "http.response.body"})

    uvicorn.Server(uvicorn.Config(application, lifespan="off", access_log=False, limit_max_requests=1)).run([listener])


if server == "uvicorn":
    serve_with_uvicorn()
else:
    serve_with_gunicorn()
