"""Two brokers on one database, scraped by Prometheus. The second reaches the database through a proxy that can fail."""

import contextlib
import json
import re
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
import uuid
from pathlib import Path

from broker import Broker, free_port, get

RULES = Path(__file__).resolve().parents[2] / "grafana/alerts/regent.rules.yml"
FLAGS = ["--stats-interval-ms", "2000", "--retention-interval-ms", "500", "--log-json", "--tenancy-header", "--trusted-proxy"]
FLAGS += ["--metrics-flush-ms", "2000", "--pool-checkout-timeout-ms", "15000", "--pool-size", "6"]


def until(what, attempt, seconds=120):
    deadline = time.monotonic() + seconds
    while not (found := attempt()):
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(0.5)
    return found


def in_background(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


class Proxy:
    def __init__(self, target):
        self.target, self.port, self.delay = target, free_port(), 0
        self.open()

    def open(self):
        self.sockets = [socket.create_server(("127.0.0.1", self.port))]
        in_background(self.accept, self.sockets[0])

    def close(self):
        for each in self.sockets:
            with contextlib.suppress(OSError), each:
                each.shutdown(socket.SHUT_RDWR)

    def accept(self, listener):
        with contextlib.suppress(OSError):
            while True:
                pair = [listener.accept()[0], socket.create_connection(("127.0.0.1", self.target))]
                self.sockets += pair
                in_background(self.copy, *pair)
                in_background(self.copy, *reversed(pair))

    def copy(self, source, sink):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                time.sleep(self.delay)
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)


class Cell:
    def __init__(self, binary, home, cleanup):
        self.binary, self.home, self.cleanup = binary, home, cleanup
        self.first = self.start_broker("first")
        password, port = (self.first.data_dir / "postgres.password").read_text().strip(), int(self.first.postmaster()[1])
        self.proxy = Proxy(port)
        self.database, proxied = (f"postgres://regent:{password}@127.0.0.1:{each}/regent" for each in (port, self.proxy.port))
        self.second = self.start_broker("second", "--database-url", proxied)
        self.prometheus = self.start_prometheus()

    def start_broker(self, name, *flags):
        (self.home / name).mkdir()
        broker = Broker(self.binary, self.home / name, [*FLAGS, "--server-id", name, *flags])
        self.cleanup.callback(broker.stop)
        broker.start(deadline_seconds=180)
        return broker

    def start_prometheus(self):
        """It has the shipped rules, but they fire without delay."""
        (self.home / "rules.yml").write_text(re.sub(r"for: \w+", "for: 0s", RULES.read_text()))
        targets = [{"targets": [f"127.0.0.1:{broker.port}" for broker in (self.first, self.second)]}]
        job = {"job_name": "regent", "metrics_path": "/metrics/prometheus", "static_configs": targets}
        config = {"global": {"scrape_interval": "3s", "evaluation_interval": "1s"}, "rule_files": ["rules.yml"], "scrape_configs": [job]}
        (self.home / "prometheus.yml").write_text(json.dumps(config))
        address = f"127.0.0.1:{free_port()}"
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}", "--log.level=error"]
        self.spawn(["prometheus", *flags], cwd=self.home)
        return f"http://{address}"

    def spawn(self, command, **options):
        process = self.cleanup.enter_context(subprocess.Popen(command, **options))
        self.cleanup.callback(process.terminate)
        return process

    def restart_second(self):
        self.second.stop()
        self.second.start(deadline_seconds=180)

    def call(self, method, path, body=None, headers=None, broker=None):
        """Returns the decoded response, or None after a 429. Requests go to the second broker by default."""
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json", **(headers or {})}
        request = urllib.request.Request((broker or self.second).url + path, data, headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=90) as response:
                text = response.read().decode()
        except urllib.error.HTTPError as error:
            assert error.code == 429, f"{method} {path}: {error.code} {error.read()}"
            return None
        return text if text.startswith("<") else json.loads(text or "{}")

    def regent(self, *words, broker=None):
        command = [self.binary, *words, "--url", (broker or self.first).url]
        return subprocess.run(command, capture_output=True, text=True, timeout=90)

    def sql(self, statement):
        subprocess.run(["psql", "-Xq", self.database, "-c", statement], check=True, stdout=subprocess.DEVNULL, timeout=120)

    def alerts(self):
        return [(series["alertname"], series.get("kind"), series.get("instance")) for series in self.series("ALERTS")]

    def series(self, query):
        status, text = get(f"{self.prometheus}/api/v1/query?" + urllib.parse.urlencode({"query": query}))
        return [series["metric"] for series in json.loads(text)["data"]["result"]] if status == 200 else []


def log_of(broker):
    """The fields of the log lines about problems."""
    lines = (broker.run_dir / f"broker-{broker.starts}.log").read_text().split("\n")[:-1]
    entries = [json.loads(line) for line in lines if "regent::problems" in line]
    return [entry.get("fields", entry) for entry in entries]


class Queue:
    def __init__(self, cell, name, tenant):
        self.cell, self.name, self.tenant, self.headers = cell, name, tenant, {"x-queen-tenant": tenant}
        self.broker = cell.second

    def call(self, method, path, body=None):
        return self.cell.call(method, path, body, self.headers, self.broker)

    def regent(self, *words):
        return self.cell.regent(*words, "--tenant", self.tenant)

    def configure(self, **options):
        self.call("POST", "/api/v1/configure", {"queue": self.name, "options": options})

    def push(self, count=1, payload=1):
        return self.call("POST", "/api/v1/push", {"items": [{"queue": self.name, "payload": payload}] * count})

    def pop(self, group="g", **parameters):
        defaults = {"consumerGroup": group, "subscriptionMode": "all", "batch": 1, "wait": "true", "timeout": 30_000}
        path = f"/api/v1/pop/queue/{self.name}?{urllib.parse.urlencode(defaults | parameters)}"
        return self.call("GET", path).get("messages", [])

    def ack(self, messages, status="completed", group="g"):
        for message in messages:
            item = {key: message[key] for key in ("transactionId", "partitionId", "leaseId")}
            self.call("POST", "/api/v1/ack", item | {"status": status, "consumerGroup": group})

    def drain(self):
        self.ack(self.pop(batch=100))

    def sqs(self, action, **parameters):
        headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"} | self.headers
        return self.cell.call("POST", "/", {"QueueName" if action == "CreateQueue" else "QueueUrl": self.name} | parameters, headers)

    def receive(self, **parameters):
        return self.sqs("ReceiveMessage", WaitTimeSeconds=20, **parameters)["Messages"][0]["ReceiptHandle"]

    def backdate_lease(self, message, seconds):
        """A lease id starts with the time of its pop. Returns the message with its new lease id."""
        lease = message["leaseId"]
        older = str(uuid.UUID(f"{int((time.time() - seconds) * 1000):012x}{lease[13:]}"))
        for table, column in (("deliveries", "lease_id"), ("log_consumers", "worker_id")):
            self.cell.sql(f"UPDATE queen.{table} SET {column} = '{older}' WHERE {column} = '{lease}'")
        return message | {"leaseId": older}

    def age(self, seconds):
        """Makes the messages and groups older."""
        own, span = f"queue_id IN (SELECT id FROM queen.queues WHERE name = '{self.name}')", f"interval '{seconds} s'"
        self.cell.sql(f"UPDATE queen.consumer_groups SET registered_at = registered_at - {span} WHERE {own}")
        self.cell.sql(f"""UPDATE queen.log_segments SET created_at = created_at - {span}
                          WHERE partition_id IN (SELECT id FROM queen.log_partitions WHERE {own})""")
