"""What the producer and the consumer of every language must do. Each scenario has a tenant and a gateway of its own."""

import base64
import hmac
import itertools
import json
import os
import secrets
import signal
import subprocess
import time
import uuid

from gateway import Gateway, lose_request, lose_response, respond, send, unavailable

JWT_SECRET = secrets.token_hex(32)
BROKER_FLAGS = ["--jwt-enabled", "--jwt-secret", JWT_SECRET, "--tenancy-header", "--jwt-tenant-claim", "tenant"]
TIMEOUT_SECONDS = 180
# The lease time that the consumers ask for.
LEASE_SECONDS = 30


def jwt(role, tenant):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    text = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256"}, {"role": role, "tenant": tenant}))
    return f"{text}.{encode(hmac.digest(JWT_SECRET.encode(), text.encode(), 'sha256'))}"


def expect(what, actual, expected):
    if actual != expected:
        raise AssertionError(f"{what}: expected {expected!r}, got {actual!r}")


def order(name, customer="ann", total=5, **more):
    return {"id": name, "customer": customer, "total": total, **more}


class Process:
    def __init__(self, command, variables, log, stdin):
        self.stdout, self.stderr = log.with_suffix(".out"), log.with_suffix(".err")
        log.write_text(stdin, encoding="utf-8")
        with log.open() as given, self.stdout.open("w") as stdout, self.stderr.open("w") as stderr:
            self.popen = subprocess.Popen(command, env={**os.environ, **variables}, stdin=given, stdout=stdout, stderr=stderr)

    def lines(self):
        return self.stdout.read_text().splitlines()

    def exit_code(self):
        return self.popen.wait(TIMEOUT_SECONDS)

    def wait_until(self, what, condition):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            expect(f"exit code while waiting for {what}", self.popen.poll(), None)
            if time.monotonic() > deadline:
                raise AssertionError(f"timed out waiting for {what}")
            time.sleep(0.2)


class Tenant:
    def __init__(self, broker, programs):
        self.broker, self.programs, self.id = broker, programs, str(uuid.uuid4())
        self.token = jwt("read-write", self.id)
        self.gateway = Gateway(broker.port, f"Bearer {self.token}")
        self.processes = []

    def request(self, method, path, body=None, token=None):
        arguments = (self.broker.port, method, f"/api/v1{path}", body and json.dumps(body), f"Bearer {token or self.token}")
        # On an overloaded machine, the broker can time out on its database.
        for _ in range(5):
            status, retry_after, content = send(*arguments)
            if status != 503:
                break
            time.sleep(retry_after)
        if status >= 300:
            raise AssertionError(f"{method} {path}: {status} {content}")
        return json.loads(content)

    def set_limits(self, **limits):
        self.request("PUT", f"/system/limits/{self.id}", limits, jwt("admin", "*"))

    def push(self, *orders):
        items = [{"queue": "orders", "partition": one["customer"], "transactionId": one["id"], "payload": one} for one in orders]
        expect("push", [result for result in self.request("POST", "/push", {"items": items}) if result["status"] == "failed"], [])

    def cursors(self):
        """The backlog of each partition, and whether it is leased."""
        partitions = self.request("GET", "/consumer-groups/billing").get("orders", {}).get("partitions", [])
        return {cursor["partition"]: (cursor["offsetLag"], cursor["leaseActive"]) for cursor in partitions}

    def start(self, command, token, stdin=""):
        log = self.broker.run_dir / f"{self.id}-{len(self.processes)}"
        self.processes.append(Process(command, {"REGENT_URL": self.gateway.url, "REGENT_TOKEN": token}, log, stdin))
        return self.processes[-1]

    def stop(self, consumer, number):
        consumer.popen.send_signal(number)
        expect("exit code after a signal", consumer.exit_code(), 128 + number if self.programs.exit_code_names_signal else 0)

    def close(self):
        """Ends what still runs, and returns the output of all programs."""
        for process in self.processes:
            process.popen.kill()
            process.popen.wait()
        return "".join(process.stdout.read_text() + process.stderr.read_text() for process in self.processes)


def faults(tenant):
    """Orders are billed once and in order, and a bad one becomes a dead letter, despite 429, 503 and lost connections"""
    gateway, names = tenant.gateway, {"ann": [f"ann-{n}" for n in range(12)], "Zoë/b": ["zoe-0", "zoe-1"]}
    orders = [order(name, customer, -1 if name == "ann-4" else 5) for customer in names for name in names[customer]]

    # The broker returns 429 for as long as the tenant may not create the queue `orders`.
    tenant.request("POST", "/configure", {"queue": "other", "options": {}})
    tenant.set_limits(queues=1)
    producer = tenant.start(tenant.programs.producer, tenant.token, json.dumps(orders, ensure_ascii=False))
    producer.wait_until("429 on a push", lambda: any(seen.status == 429 for seen in gateway.seen("push")))
    results = [{"transaction_id": one["id"], "status": "failed" if one is orders[-1] else "queued", "error": "disk full"} for one in orders]

    def raise_limit(forward):
        tenant.set_limits(queues=2)
        return unavailable(forward)

    gateway.faults["push"] += [raise_limit, respond(201, results), lose_response]
    expect("exit code of the producer", producer.exit_code(), 0)

    gateway.faults["pop"] += [unavailable, lose_request, lose_request]
    rejected = [respond(200, [{"success": False, "error": error}]) for error in ("pool", "ack flush failed; outcome unknown")]
    gateway.faults["ack"] += [*rejected, lose_response]
    consumer = tenant.start(tenant.programs.consumer, tenant.token)
    consumer.wait_until("the end of the queue", lambda: tenant.cursors() == dict.fromkeys(names, (0, False)))
    tenant.stop(consumer, signal.SIGINT)

    # The last attempt repeats a stored push. The broker reports `buffered` instead if its database is very slow.
    reported = [line.replace("buffered", "duplicate") for line in producer.lines()]
    expect("output of the producer", reported, [f"{one['id']} duplicate" for one in orders])
    for prefix, expected in zip(("billed ann", "billed zoe"), names.values(), strict=True):
        billed = [line for line in consumer.lines() if line.startswith(prefix)]
        expect("billed orders", billed, [f"billed {name}" for name in expected if name != "ann-4"])
    letters = tenant.request("GET", "/dlq?queue=orders")["messages"]
    expect("dead letters", [(row["transactionId"], "must be positive" in row["errorMessage"]) for row in letters], [("ann-4", True)])
    expect("the first four acks are the same", len({json.dumps(seen.body, sort_keys=True) for seen in gateway.seen("ack")[:4]}), 1)
    expect("Authorization", {seen.authorization for seen in gateway.exchanges}, {f"Bearer {tenant.token}"})
    expect("faults that never happened", [route for route, left in gateway.faults.items() if left], [])
    for before, after in itertools.pairwise(gateway.exchanges):
        if after.route == before.route and after.began - before.ended < before.retry_after - 0.05:
            raise AssertionError(f"Retry-After was ignored: {before}, {after}")


def slow_work(tenant):
    """After SIGTERM, the consumer finishes work that outlasts its first lease, and releases the rest of its batch"""
    tenant.push(order("slow", workSeconds=LEASE_SECONDS + 2), order("next"))
    consumer = tenant.start(tenant.programs.consumer, "")
    consumer.wait_until("a lease extension", lambda: tenant.gateway.seen("lease"))
    tenant.stop(consumer, signal.SIGTERM)
    expect("output", consumer.lines(), ["billed slow"])
    expect("acks", [seen.body["status"] for seen in tenant.gateway.seen("ack")], ["completed", "retry"])
    expect("backlog and lease", tenant.cursors(), {"ann": (1, False)})
    expect("Authorization without a token", {seen.authorization for seen in tenant.gateway.exchanges}, {None})


def lost_lease(tenant):
    """The consumer abandons a batch when its lease is lost, and exits when its token is rejected"""
    tenant.push(order("endless", workSeconds=3600), order("skipped"))
    consumer = tenant.start(tenant.programs.consumer, "")
    consumer.wait_until("a lease", lambda: tenant.cursors() == {"ann": (2, True)} and any(s.status for s in tenant.gateway.seen("pop")))
    tenant.request("POST", "/consumer-groups/billing/queues/orders/seek", {"toEnd": True})
    tenant.push(order("later"))
    consumer.wait_until("the next order", lambda: tenant.cursors() == {"ann": (0, False)})
    tenant.gateway.token = "Bearer invalid"
    expect("exit code", consumer.exit_code(), 1)
    expect("output", consumer.lines(), ["billed later"])
    expect("acks", [seen.body["transactionId"] for seen in tenant.gateway.seen("ack")], ["later"])
    expect("the error names the status", "HTTP 401" in consumer.stderr.read_text(), True)


SCENARIOS = (slow_work, faults, lost_lease)
