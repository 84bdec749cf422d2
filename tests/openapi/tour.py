"""A fixed sequence of requests that stores some of every kind of data and reaches every operation."""

import base64
import json
import time
from collections.abc import Callable
from typing import Any

import requests

Send = Callable[[str, str, object], requests.Response]

TENANT = "5b1f0c1e-7d0a-4c56-9a39-0c6f4d1e2a77"
LONG_AGO = "2020-01-01T00:00:00Z"
PAYLOAD = base64.b64encode(b'{"due": true}').decode()

READS = f"""
    /health /status /livez /readyz /metrics /metrics/prometheus /openapi.json /auth/me /auth/login
    /internal/api/shared-state/stats /internal/api/inter-instance/stats
    resources/overview resources/queues resources/queues/orders resources/queues/orders/depth?group=billing resources/namespaces
    resources/tasks resources/partitions?queue=orders resources/kv/namespaces
    consumer-groups consumer-groups/lagging?minLagSeconds=0 consumer-groups/billing
    messages messages/search?text=order tail?queue=orders&from={LONG_AGO} traces/names traces/by-name/checkout
    dlq dlq/causes dlq/causes?letters=1
    dlq/jobs timers/orders timers/orders?mode=count&prefix=r timers/orders/reminder timers/orders/none
    kv/shop/stock kv/shop/none status status?queue=orders status/buffers status/queues status/queues/orders status/analytics
    analytics/queue-lag analytics/queue-ops analytics/queue-parked-replicas analytics/dlq-signatures?queue=orders
    analytics/partition-liveness analytics/retention analytics/retention?groupBy=queue analytics/workload
    analytics/workload?groupBy=queue analytics/system-metrics analytics/worker-metrics analytics/postgres-stats
    audit limits system/audit system/limits system/doctor system/shared-state system/kv-timers system/maintenance
    system/maintenance/pop system/kv-timers/quotas/{TENANT}
"""


class Tour:
    def __init__(self, send: Send) -> None:
        self.send = send

    def call(self, method: str, path: str, body: object = None, status: int = 200) -> Any:
        """Sends a request, with a path relative to /api/v1/ unless it starts with a slash, and returns the JSON body."""
        response = self.send(method, path if path.startswith("/") else f"/api/v1/{path}", body)
        assert response.status_code == status, f"{method} {path}: {response.status_code} {response.text}"
        return response.json() if response.headers.get("content-type") == "application/json" else None

    def pop(self, group: str) -> Any:
        query = f"consumerGroup={group}&subscriptionMode=all&batch=1&wait=true"
        return self.call("GET", f"pop/queue/orders/partition/eu?{query}")["messages"][0]

    def messages(self) -> Any:
        """Pushes and acknowledges messages, and returns one that is a dead letter."""
        options = {"retryBackoff": 1.5, "retryDelayMax": 10, "maxDeliveries": 50}
        self.call("POST", "configure", {"queue": "orders", "namespace": "shop", "task": "sell", "options": options})
        self.call("POST", "configure", {"queue": "orders", "options": {"leaseTime": "long"}}, 400)
        self.call("POST", "resources/queues/orders/history", {"seconds": 600})
        item = {"queue": "orders", "partition": "eu", "payload": {"total": 19.5}, "headers": {"origin": "web"}}
        self.call("POST", "push", {"items": [{**item, "transactionId": f"order-{n % 20}"} for n in range(21)]}, 201)
        self.call("GET", "pop", status=400)
        self.call("GET", "pop/queue/empty", status=204)
        self.call("GET", "pop?namespace=shop&consumerGroup=audit&subscriptionMode=all&batch=2&wait=true")
        self.call("GET", "pop/queue/orders?consumerGroup=latest&subscriptionMode=all&conflation=true&wait=true")
        self.call("GET", "pop/queue/orders?consumerGroup=fast&subscriptionMode=all&autopilot=true&autoAck=true&wait=true")
        for _ in range(8):
            message = self.pop("billing")
            self.call("POST", f"lease/{message['leaseId']}/extend", {"seconds": 60})
            self.call("POST", "ack", {**message, "status": "dlq", "error": "card declined"})
        self.call("POST", f"lease/{message['leaseId']}/extend")
        self.call("POST", "ack/batch", {"consumerGroup": "billing", "acknowledgments": [message]})
        self.call("POST", "traces", {**message, "traceNames": ["checkout"]}, 201)
        return message

    def jobs(self) -> None:
        """Lists a running and a retrying job, and then retries and dead-letters the failed one."""
        jobs = "consumer-groups/billing/queues/mail/jobs"
        self.call("POST", "configure", {"queue": "mail", "options": {"ordered": False}})
        items = [{"queue": "mail", "partition": "eu", "transactionId": name, "payload": 1} for name in ("failed", "running")]
        self.call("POST", "push", {"items": items}, 201)
        failed = self.call("GET", "pop/queue/mail?consumerGroup=billing&subscriptionMode=all&batch=2&wait=true")["messages"][0]
        self.call("POST", "ack", {**failed, "status": "failed", "error": "mailbox full", "delayMs": 600_000, "keepLease": True})
        assert {job["state"] for job in self.call("GET", jobs)["jobs"]} == {"running", "retrying"}
        self.call("GET", "consumer-groups/billing/jobs")
        self.call("GET", "resources/queues/mail/partitions/eu/messages/failed")
        self.call("GET", "resources/queues/mail/partitions/eu/messages/none", status=404)
        for action in ("retry", "dead-letter"):
            assert self.call("POST", f"{jobs}/{action}", {"partition": "eu", "transactionId": "failed"})["jobs"] == 1
        self.call("POST", f"{jobs}/retry", {"partition": "eu", "transactionId": "failed"}, 409)

    def state(self) -> None:
        """Uses keys, timers, locks and transactions."""
        put = {"op": "put", "ns": "shop", "key": "stock", "value": 3, "ttlSeconds": 86400}
        keys = [put, {"op": "get", "ns": "shop", "key": "a"}, {"op": "getMany", "ns": "shop", "keys": ["b"]}]
        stale = {**put, "op": "putIfAbsent", "required": True}
        for operations in (keys, [stale], [{"op": "getPrefix", "ns": "shop", "prefix": "s"}]):
            self.call("POST", "kv", {"operations": operations})
        self.call("PUT", "kv/shop/note", {"value": {"text": "hello"}, "forever": True})
        self.call("POST", "resources/kv/list", {"namespace": "shop"})
        self.call("DELETE", "kv/shop/note")
        timer = {"op": "schedule", "queue": "orders", "timerKey": "reminder", "txn": "t", "payload": PAYLOAD, "delayMs": 86_400_000}
        self.call("POST", "timers", {"operations": [{**timer, "repeat": {"everySeconds": 86400}, "headers": {"origin": "timer"}}]})
        operations = [{"type": "ack", **self.pop("billing")}, {"type": "push", "items": [{"queue": "invoices", "payload": 1}]}]
        self.call("POST", "transaction", {"operations": operations, "kv": keys, "timers": [{**timer, "timerKey": "once"}]})
        self.call("POST", "transaction", {"operations": operations})
        self.call("POST", "transaction", {"operations": [], "kv": [stale]})
        self.call("DELETE", "timers/orders/once")

        def lock(op: str, **fields: object) -> Any:
            operation = {"op": op, "name": "report", "ttlSeconds": 600, **fields}
            return self.call("POST", "locks", {"operations": [operation]})["results"][0]

        first = lock("acquire", owner="a")["token"]
        lock("acquire", owner="a")
        lock("acquire", owner="b")
        second = lock("renew", token=first, owner="a")["token"]
        for op, token in (("get", first), ("renew", first), ("release", first), ("release", second)):
            lock(op, token=token)

    def streams(self) -> str:
        """Runs a stream query, and returns its id."""
        registration = {"name": "totals", "source_queue": "orders", "config_hash": "1"}
        query = self.call("POST", "/streams/v1/queries", registration)["query_id"]
        self.call("POST", "/streams/v1/queries", {**registration, "config_hash": "2"}, 409)
        message = self.pop("streams.totals")
        shard = {"query_id": query, "partition_id": message["partitionId"], "consumer_group": "streams.totals"}
        results = {"state_ops": [{"type": "upsert", "key": "sum", "value": 1}], "push_items": [{"queue": "sums", "payload": 1}]}
        for _ in ("committed", "repeated"):
            self.call("POST", "/streams/v1/cycle", {**shard, **results, "ack": message})
        self.call("POST", "/streams/v1/state/get", shard)
        self.call("POST", "/streams/v1/state/partitions", shard)
        self.call("GET", "/streams/v1/queries")
        self.call("DELETE", "/streams/v1/queries/unknown")
        self.call("POST", "system/compact")
        for query_id in (query, "unknown"):
            self.call("POST", "/streams/v1/claim", {"query_id": query_id, "partition_ids": [message["partitionId"], "unknown"]})
        return query

    def dead_letters(self, partition: str) -> tuple[str, str]:
        """Replays and deletes dead letters, and returns the ids of a job and of a remaining dead letter."""
        letters = {letter["transactionId"]: letter["id"] for letter in self.call("GET", "dlq")["messages"]}
        for status in (200, 404):
            self.call("POST", f"dlq/{letters['order-0']}/replay", {"onlyFailedGroup": True}, status)
            self.call("POST", f"messages/{partition}/order-1/retry", status=status)
            self.call("DELETE", f"messages/{partition}/order-2", status=status)
        for action, transaction in (("replay", "order-3"), ("delete", "order-4")):
            job = self.call("POST", f"dlq/{action}", {"ids": [letters[transaction]]}, 202)["id"]
        self.call("GET", f"dlq/jobs/{job}")
        self.call("POST", f"dlq/jobs/{job}/cancel")
        self.call("DELETE", "dlq?queue=invoices")
        return job, letters["order-5"]

    def administration(self) -> None:
        group = "consumer-groups/fast"
        self.call("POST", f"{group}/subscription", {"subscriptionTimestamp": LONG_AGO})
        for body in ({"timestamp": LONG_AGO, "rewindOnly": True, "dryRun": True}, {"toEnd": True}):
            self.call("POST", f"{group}/queues/orders/seek", body)
            self.call("POST", f"{group}/queues/orders/partitions/eu/seek", body)
            self.call("POST", f"{group}/queues/none/seek", body, 404)
        self.call("PUT", f"{group}/queues/orders/filter", {"where": {"type": ["paid", "shipped.*"], "region": "eu"}})
        self.call("GET", "pop/queue/orders?consumerGroup=fast&strictConflation=true", None, 409)
        self.call("GET", "consumer-groups")
        self.call("PUT", f"{group}/queues/orders/filter", {"where": None})
        self.call("PUT", f"{group}/queues/none/filter", {"where": None}, 404)
        for action in ("pause", "resume"):
            self.call("POST", f"{group}/queues/orders/{action}")
            self.call("POST", f"{group}/queues/none/{action}", None, 404)
            self.call("POST", f"{group}/queues/orders/partitions/eu/{action}", {"delayMs": 60000} if action == "pause" else None)
            self.call("POST", f"{group}/queues/orders/partitions/new/{action}")
            self.call("POST", f"{group}/queues/none/partitions/none/{action}", None, 404)
            self.call("GET", "consumer-groups?consumers=true")
        for path in ("messages", "partitions/eu", "partitions/eu/messages/order-5"):
            self.call("DELETE", f"resources/queues/orders/{path}?dryRun=true")
            self.call("DELETE", f"resources/queues/none/{path}", status=404)
        self.call("DELETE", f"{group}?dryRun=true")
        for path in (f"{group}/queues/orders", group, "resources/queues/sums", "resources/queues/none", "resources/queues?name=none"):
            self.call("DELETE", path)
        for path in ("resources/queues/orders/pause", "resources/queues/orders/resume", "stats/refresh", "/auth/logout"):
            self.call("POST", path)
        for path in ("system/maintenance", "system/maintenance/pop"):
            self.call("POST", path, {"enabled": False})
        self.call("POST", "sqs/credentials", {"expiresInSeconds": 60})
        self.call("POST", "system/kv-timers", {"kv": True})
        self.call("DELETE", f"system/kv-timers/quotas/{TENANT}")
        self.call("PUT", f"system/kv-timers/quotas/{TENANT}", {"maxRows": 10})
        self.call("PUT", f"system/limits/{TENANT}", {"queues": 10})
        self.call("GET", f"system/tenants/{TENANT}/state")
        self.call("POST", f"system/tenants/{TENANT}/state", {"step": "release", "id": TENANT})
        self.call("DELETE", f"system/spools/{TENANT}")
        self.call("POST", "/internal/api/notify", {"queue": "orders"})

    def transfers(self) -> None:
        """Exports a queue, and calls the routes of an import and of a move's copy passes."""
        header = json.loads(self.send("GET", "/api/v1/export?queue=orders", None).text.splitlines()[0])
        begun = f"imports/{self.call('POST', 'imports?as=copy', header)['id']}"
        self.call("POST", f"{begun}/records?from=0&checksum=1", {}, 400)
        begun = f"imports/{self.call('POST', 'imports?as=copy', header)['id']}"
        self.call("POST", f"{begun}/records?from=9&checksum=0")
        self.call("POST", f"{begun}/parts?upload=1&number=0", "AA==")
        # An import stores its rows under its own id, as a move does under the tenant's.
        staging = begun.removeprefix("imports/")
        mark = self.call("POST", f"system/copies/{staging}/changes", {})["mark"]
        self.call("POST", f"system/copies/{staging}/changes", {"since": mark, "buckets": [0]})
        self.call("POST", f"system/copies/{staging}/digests", {})
        self.call("POST", f"system/copies/{staging}/digests", {"partitions": {"orders": ["p"]}, "countOthers": True})
        self.call("POST", f"system/copies/{staging}/read", {"kind": "queue", "buckets": [0]})
        self.call("POST", f"system/copies/{staging}/records?moveId={staging}")
        self.call("POST", f"system/copies/{staging}/parts?moveId={staging}&upload=1&number=0", "AA==")
        self.call("POST", f"system/copies/{staging}/check?moveId={staging}", {})
        self.call("POST", f"system/copies/{staging}/check?moveId={staging}", {"buckets": [0], "partitions": {"orders": ["p"]}})
        self.call("DELETE", begun)

    def reads(self, address: str) -> None:
        # The broker writes its counters and the history of messages in the background.
        deadline = time.monotonic() + 60
        while not self.call("GET", "analytics/queue-ops")["series"] or len(self.call("GET", f"messages/{address}/history")["events"]) < 3:
            assert time.monotonic() < deadline, "the broker wrote no statistics or no history"
            time.sleep(0.5)
        for path in [*READS.split(), f"messages/{address}", f"traces/{address}"]:
            self.call("GET", path)
        entries = [{"queue": queue, "partition": "eu", "timestamp": LONG_AGO} for queue in ("orders", "none")]
        for path in ("fetch", "fetch/offsets", "partitions/changed"):
            self.call("POST", path, {"entries": entries})


def take(send: Send) -> dict[str, str]:
    """Sends the tour, and returns names and ids of stored data by the request fields that take them."""
    tour = Tour(send)
    message = tour.messages()
    partition, transaction = message["partitionId"], message["transactionId"]
    tour.jobs()
    tour.state()
    query = tour.streams()
    job, letter = tour.dead_letters(partition)
    tour.transfers()
    tour.administration()
    tour.reads(f"{partition}/{transaction}")
    fields = {
        "queue source_queue": "orders",
        "partition": "eu",
        "partitionId partition_id": partition,
        "transaction transactionId": transaction,
        "group consumerGroup": "billing",
        "lease": tour.pop("billing")["leaseId"],
        "ns namespace": "shop",
        "task": "sell",
        "key": "stock",
        "timer timerKey": "reminder",
        "payload": PAYLOAD,
        "name": "checkout",
        "query_id": query,
        "job": job,
        "id": letter,
        "tenant": TENANT,
    }
    return {name: value for names, value in fields.items() for name in names.split()}
