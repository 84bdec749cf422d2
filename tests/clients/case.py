"""One scenario with one client: its queue, its processes, and the events that they print."""

import base64
import collections
import contextlib
import dataclasses
import hmac
import json
import os
import secrets
import signal
import subprocess
import threading
import time
import urllib.parse

from broker import Broker
from gateway import send
from local_site import LocalSite

JWT_SECRET = secrets.token_hex(32)
BROKER_FLAGS = ["--jwt-enabled", "--jwt-secret", JWT_SECRET, "--body-bytes-max", "1048576"]
TIMEOUT_SECONDS = 120
# A job that waits for such a lease to expire makes its scenario time out.
LONG_LEASE = 600


@dataclasses.dataclass
class Client:
    name: str
    driver: list
    sql_drivers: tuple
    # The features that the client leaves out, and the names of the scenarios that it cannot run without them.
    lacks: tuple = ()
    skips: tuple = ()


def jwt(role, **claims):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256"}, {"role": role, **claims}))
    return f"{text}.{encode(hmac.digest(JWT_SECRET.encode(), text.encode(), 'sha256'))}"


def expect(what, actual, expected):
    if actual != expected:
        raise AssertionError(f"{what}: expected {expected!r}, got {actual!r}")


def wait_until(what, condition):
    began = time.monotonic()
    while not condition():
        if (waited := time.monotonic() - began) > TIMEOUT_SECONDS:
            raise AssertionError(f"timed out waiting for {what}")
        # Polling less often leaves a busy machine time for the work.
        time.sleep(0.1 + waited / 10)


class Site(LocalSite):
    """PostgreSQL and two brokers."""

    def __init__(self, clients):
        super().__init__("regent-clients-", [])
        self.barrier = threading.Barrier(clients, timeout=2 * TIMEOUT_SECONDS)

    @contextlib.contextmanager
    def running(self, binary):
        with contextlib.ExitStack() as stack:
            stack.callback(self.clean_up, keep_logs=False)
            self.postgres, url = self.start_postgres()
            stack.callback(self.stop_database)
            self.database = url.partition("?")[0]
            self.first, self.second = (Broker(binary, self.dir / name, [*BROKER_FLAGS, "--database-url", url]) for name in "12")
            for broker in (self.first, self.second):
                broker.run_dir.mkdir()
                stack.callback(broker.stop)
                broker.start(deadline_seconds=180)
            yield self

    def stop_database(self):
        self.postgres.send_signal(signal.SIGINT)
        self.postgres.wait(TIMEOUT_SECONDS)

    def restart_database(self):
        self.postgres = self.spawn("postgres", self.postgres.args)

    def together(self, action):
        """Runs `action` once, when the scenario has reached this call with every client."""
        if self.barrier.wait() == 0:
            action()
        self.barrier.wait()


class Case:
    def __init__(self, site, client=None, ordered=True):
        self.site, self.client, self.ordered = site, client, ordered
        self.folder = site.dir / secrets.token_hex(6)
        self.folder.mkdir()
        self.queue = f"é /{self.folder.name}"
        self.path = urllib.parse.quote(self.queue, safe="")
        # A job with this gate runs until the file exists.
        self.gate = str(self.folder / "gate")
        self.processes, self.pushed, self.environment = [], [], {}

    def request(self, method, path, body=None):
        for _ in range(30):
            status, _, content = send(self.site.first.port, method, f"/api/v1{path}", body and json.dumps(body), f"Bearer {jwt('admin')}")
            if status not in (429, 503):
                break
            time.sleep(1)
        expect(f"success of {method} {path}: {content[:200]}", status < 300, True)
        return json.loads(content or "{}")

    def declare(self, **options):
        self.request("POST", "/configure", {"queue": self.queue, "mode": "merge", "options": {"ordered": self.ordered, **options}})

    def push(self, jobs):
        """Pushes payloads by their ids. The first letter of an id is its partition."""
        items = [{"queue": self.queue, "partition": name[0], "transactionId": name, "payload": data} for name, data in jobs.items()]
        self.request("POST", "/push", {"items": items})
        self.pushed += jobs

    def open_gate(self):
        open(self.gate, "w").close()

    def spawn(self, command, stdin=""):
        variables = {**os.environ, "REGENT_URL": self.site.first.url, "REGENT_TOKEN": jwt("read-write"), "PYTHONUNBUFFERED": "1"}
        # Otherwise each Python driver may have to compile all of its libraries again.
        variables |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(self.site.dir / "pyc")}
        variables |= {"DATABASE_URL": self.site.database, **self.environment}
        # All processes append to one file, which puts their events in order.
        with (self.folder / "out").open("a") as stdout, (self.folder / "err").open("a") as stderr:
            process = subprocess.Popen(command, cwd=self.folder, env=variables, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr)
        self.processes.append(process)
        with process.stdin:
            process.stdin.write(stdin.encode())
        return process

    def drive(self, command, **more):
        order = {"urls": [self.site.first.url], "token": jwt("read-write"), "timeout": TIMEOUT_SECONDS, "database": self.site.database}
        return self.spawn(self.client.driver, json.dumps({**order, "command": command, "queue": self.queue, **more}))

    def worker(self, concurrency=4, lease=LONG_LEASE, shutdown=LONG_LEASE, **more):
        return self.drive("work", concurrency=concurrency, lease=lease, shutdown=shutdown, **more)

    def produce(self, items, **more):
        self.exits(self.drive("push", items=items, **more))
        return self.events("pushed", "status")[-len(items) :]

    def exits(self, process, code=0):
        expect("exit code", process.wait(TIMEOUT_SECONDS), code)

    def stop(self, process):
        process.terminate()
        self.exits(process)

    def output(self, name="out"):
        return (self.folder / name).read_text(errors="replace").replace("\0", "") if self.processes else ""

    def log(self):
        return [json.loads(line) for line in self.output().split("\n")[:-1]]

    def events(self, kind, field="id"):
        return [event[field] for event in self.log() if event["event"] == kind]

    def wait_for(self, kind, names):
        wait_until(f"the {kind} of {list(names)[:5]}", lambda: set(names) <= set(self.events(kind)))

    def depth(self, field):
        return self.request("GET", f"/resources/queues/{self.path}/depth?group=g")[field]

    def dead_letters(self):
        return {row["transactionId"]: row["errorMessage"] for row in self.request("GET", f"/dlq?queue={self.path}")["messages"]}

    def stored(self, count, suffix=""):
        """Takes at least `count` messages from the queue, as a plain HTTP consumer."""
        messages, path = [], f"/pop/queue/{self.path}{suffix}?autoAck=true&partitions=0"
        wait_until("messages", lambda: messages.extend(self.request("GET", path).get("messages", [])) or len(messages) >= count)
        return messages

    def forwarded(self, count):
        return self.stored(count, ".next")

    def runs_of(self, name, field):
        return [event[field] for event in self.log() if event["event"] == "start" and event["id"] == name]

    def settle(self, runs=None, dead=(), may_repeat=()):
        """Checks that every job has ended or is a dead letter, and that it ran once unless `runs` or `may_repeat` says otherwise."""
        self.wait_for("end", set(self.pushed) - set(dead))
        wait_until("an empty queue", lambda: self.depth("pending") == 0)
        expect("dead letters", set(self.dead_letters()), set(dead))
        counts = collections.Counter(self.events("start"))
        expect("repeated jobs", {name: count for name, count in counts.items() if count > 1 and name not in may_repeat}, runs or {})
        if self.ordered:
            started, pushed = (sorted(dict.fromkeys(names), key=lambda name: name[0]) for names in (counts, self.pushed))
            expect("order within partitions", started, pushed)

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait()
