"""What `console` looks at: a database, a broker with a day of work, a proxy."""
import base64, hmac, http.client, http.server, json, os, pathlib, pwd, random, subprocess, sys, time
from collections.abc import Callable

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "load-tests"))
from programs import inherited_environment, start_broker

TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
PREFIX = "/some/path"
SECRET = "of this walk, and longer than thirty-two bytes"
children = []


def start(log, *command, **options):
    child = subprocess.Popen([str(part) for part in command], stdout=open(log, "wb"), stderr=subprocess.STDOUT, **options)
    children.append(child)
    return child


def until(what: str, attempt: Callable[[], object], seconds: float = 120) -> object:
    deadline = time.monotonic() + seconds
    while not (found := attempt()):
        if time.monotonic() > deadline:
            raise SystemExit(f"console: gave up waiting for {what}")
        time.sleep(0.1)
    return found


class Database:
    """A server of PostgreSQL, so that a day of history can be written into it."""

    def __init__(self, work):
        programs = sorted(pathlib.Path("/usr/lib/postgresql").glob("*/bin"))
        self.bin = pathlib.Path(os.environ.get("PG_BIN_DIR") or (programs[-1] if programs else "/usr/bin"))
        self.dir = work / "pg"
        self.dir.mkdir()
        owner = {}
        if os.geteuid() == 0:  # PostgreSQL refuses to run as root
            user = pwd.getpwnam("postgres")
            os.chown(self.dir, user.pw_uid, user.pw_gid)
            owner = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
        subprocess.run([self.bin / "initdb", "--no-sync", "-A", "trust", "-U", "postgres", "-D", self.dir / "data"], check=True,
                       stdout=subprocess.DEVNULL, cwd=self.dir, **owner)
        start(work / "pg.log", self.bin / "postgres", "-D", self.dir / "data", "-k", self.dir, "-c", "listen_addresses=",
              "-c", "fsync=off", cwd=self.dir, **owner)
        until("PostgreSQL", lambda: subprocess.run([self.bin / "pg_isready", "-q", "-h", self.dir]).returncode == 0)

    def url(self, name):
        subprocess.run([self.bin / "createdb", "-h", self.dir, "-U", "postgres", name], check=True)
        return f"postgres://postgres@localhost/{name}?host={self.dir}"

    def run(self, name, sql):
        return subprocess.run([self.bin / "psql", "-qAt", "-h", self.dir, "-U", "postgres", "-v", "ON_ERROR_STOP=1", name], input=sql,
                              stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def token(sub, role="admin"):
    text = lambda raw: base64.urlsafe_b64encode(raw).rstrip(b"=")
    signed = b".".join(text(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, {"sub": sub, "role": role}))
    return (signed + b"." + text(hmac.digest(SECRET.encode(), signed, "sha256"))).decode()


class Broker:
    def __init__(self, work, name, database, is_guarded):
        self.name, self.is_guarded = name, is_guarded
        tokens = {"JWT_ENABLED": "true", "JWT_SECRET": SECRET} if is_guarded else {}
        broker = start_broker(os.environ.get("REGENT_IT_BROKER") or TARGET / "debug/regent", work / name, "--server-id", "broker-a", "--stats-interval-ms", "500",
                              "--metrics-flush-ms", "10000000000000",  # HISTORY supplies the minutes, and real ones would contradict it
                              environment={**inherited_environment(), **tokens, "DATABASE_URL": database})
        children.append(broker.process)
        self.address = broker.address

    def call(self, method, path, body=None, by="shop"):
        connection = http.client.HTTPConnection(self.address, timeout=30)
        connection.request(method, path, None if body is None else json.dumps(body), {"Authorization": f"Bearer {token(by)}"})
        answer = connection.getresponse()
        text = answer.read()
        connection.close()
        return answer.status, json.loads(text) if text[:1] in (b"{", b"[") else None

    def push(self, queue, items):
        items = [{"queue": queue, **item} for item in items]
        status, _ = self.call("POST", "/api/v1/push", {"items": items})
        assert status == 201, status

    def consume(self, queue, group, number, reason=None):
        """Reads some messages; gives them up if there is a reason, a text or a function of the number."""
        path = f"/api/v1/pop/queue/{queue}?consumerGroup={group}&subscriptionMode=all&batch={1 if reason else number}&partitions={1 if reason else 100}"
        for nth in range(number if reason else 1):
            status, popped = self.call("GET", path, by=f"{group}-2")
            if status != 200:
                return
            told = {} if not reason else {"error": reason(nth) if callable(reason) else reason}
            acks = [{**{key: m[key] for key in ("transactionId", "partitionId", "leaseId")}, "status": "dlq" if reason else "completed", **told}
                    for m in popped["messages"]]
            self.call("POST", "/api/v1/ack/batch", {"consumerGroup": group, "acknowledgments": acks}, by=f"{group}-2")


def order(number):
    return {"order": number, "event": "capture", "amount": {"value": 12990, "currency": "EUR"}, "customer": {"id": f"cus_{number}", "country": "NL"},
            "lines": [{"sku": "KET-17-BLK", "name": "Kettle 1.7 l, black", "quantity": 1, "price": 4995},
                      {"sku": "GRD-40-STL", "name": "Burr grinder, steel", "quantity": 1, "price": 7995}], "giftWrap": False, "voucher": None}


HISTORY = """
INSERT INTO queen.broker_minutes (bucket, broker, pid, cpu_user, cpu_system, rss_bytes, pool_size, pool_idle, pool_active, uptime_seconds,
  loop_lag_count, loop_lag_us_sum, loop_lag_us_max, waiting_max, push_requests, push_messages, pop_requests, pop_messages, ack_requests,
  ack_success, ack_failed, transactions, dead_letters, db_errors, lag_count, lag_ms_sum, lag_ms_max)
SELECT date_trunc('minute', now()) - n * interval '1 minute', 'broker-a', 1, (1800 + 500 * sin(n / 9.0))::bigint, 700, 412 << 20, 24, 18, 6, 90000 - n * 60, 1, 100, 900, 0,
  4000, w.pushed, 9000, w.pushed, 4000, w.pushed - greatest(0, 50 - n) * 60, greatest(0, 50 - n), 0, 0, 0, 100,
  100 * (8 + greatest(0, 50 - n) * 5), 2000
FROM generate_series(1, 179) n CROSS JOIN LATERAL (SELECT (60 * (4200 + 600 * sin(n / 23.0) + 90 * sin(n * 1.7)))::bigint AS pushed) w
ON CONFLICT DO NOTHING;
INSERT INTO queen.queue_minutes (bucket, queue_id, broker, push_requests, push_messages, pop_messages, pop_empty, ack_requests, ack_success,
  ack_failed, lag_count, lag_ms_sum, lag_ms_max, parked_sum, parked_samples)
SELECT date_trunc('minute', now()) - n * interval '1 minute', q.id, 'broker-a', 100, w.pushed, w.pushed, 10, 100,
  CASE WHEN q.name = 'payments' AND n < 50 THEN w.pushed * 7 / 10 ELSE w.pushed END, CASE WHEN q.name = 'payments' AND n < 50 THEN w.pushed * 3 / 10 ELSE 0 END,
  100, 1000, CASE WHEN q.name = 'payments' AND n < 50 THEN (51 - n) * 29000 ELSE 40 + 20 * sin(n) END, 10, 10
FROM generate_series(1, 179) n CROSS JOIN queen.queues q
CROSS JOIN LATERAL (SELECT (60 * (20 + 200 / (1 + q.id % 7)) * (1 + 0.3 * sin(n / 17.0 + q.id)))::bigint AS pushed) w
WHERE NOT (q.name = 'mail-bulk' AND n < 90) ON CONFLICT DO NOTHING;
UPDATE queen.queues SET created_at = created_at - interval '2 days';
UPDATE queen.consumer_groups SET created_at = created_at - interval '2 days', registered_at = registered_at - interval '2 days';
INSERT INTO queen.group_minutes SELECT DISTINCT bucket, 0 FROM queen.broker_minutes ON CONFLICT DO NOTHING;
INSERT INTO queen.group_minutes
SELECT m.bucket, g.id, m.pop_messages, m.ack_success, m.ack_failed FROM queen.queue_minutes m JOIN queen.consumer_groups g USING (queue_id)
ON CONFLICT DO NOTHING;
INSERT INTO queen.lag_minutes SELECT DISTINCT bucket, 0, 0, 0 FROM queen.broker_minutes ON CONFLICT DO NOTHING;
INSERT INTO queen.lag_minutes
SELECT date_trunc('minute', now()) - n * interval '1 minute', s.queue_id, unnest(ARRAY[0, g.id]), s.pending * (25 - n) / 24
FROM generate_series(1, 24) n, queen.stats s JOIN queen.consumer_groups g USING (queue_id) WHERE g.name IN ('capture', 'newsletter')
ON CONFLICT DO NOTHING;
UPDATE queen.dead_letters SET failed_at = failed_at - (2 + 18 * random()) * interval '1 hour' WHERE queue_name <> 'payments';
"""

AGE = """
BEGIN;
UPDATE queen.log_segments x SET created_at = x.created_at - interval '24 minutes' FROM queen.log_partitions p WHERE p.id = x.partition_id;
UPDATE queen.log_txns x SET created_at = x.created_at - interval '24 minutes' FROM queen.log_partitions p WHERE p.id = x.partition_id;
UPDATE queen.log_partitions SET last_write_at = last_write_at - interval '24 minutes';
COMMIT;
"""

# By now its hash is gone, too.
YESTERDAY = AGE.replace("24 minutes", "25 hours") + """
DELETE FROM queen.log_txns;
UPDATE queen.log_partitions SET txns_start = last_offset + 1;
UPDATE queen.message_events SET at = at - interval '25 hours 24 minutes';
"""

# 30 become 3,000.
MORE_LETTERS = """
INSERT INTO queen.dead_letters (id, queue_id, partition_id, log_offset, group_name, queue_name, partition_name, message_id, transaction_id,
  payload, reason, retry_count, message_created_at, failed_at)
SELECT gen_random_uuid(), queue_id, partition_id, log_offset, group_name, queue_name, partition_name, message_id, transaction_id,
  payload, reason, retry_count, message_created_at, failed_at - n * interval '30 s' FROM queen.dead_letters, generate_series(1, 99) n;
"""


def a_day_of_work(broker, database):
    """Queues that keep up, one that does not, dead letters for several reasons."""
    broker.push("orders", [{"partition": "orders-11", "transactionId": "order-4711", "payload": order(4711)}])
    broker.call("POST", "/api/v1/resources/queues/orders/history", {"seconds": 604800})
    broker.consume("orders", "worker", 1)
    until("its history", lambda: database.run(broker.name, "SELECT count(*) FROM queen.message_events") == "2")
    database.run(broker.name, YESTERDAY)
    sellers = [f"seller-{n * 7919 % 100000:05}" for n in range(40)] + ["seller-eu-west/returns-consolidated-2026-12/warehouse-rotterdam-07"]
    payments = [{"partition": random.choice(sellers), "transactionId": f"order-{n}:capture", "payload": order(n)} for n in range(5000, 7400)]
    for start_at in range(0, len(payments), 800):
        broker.push("payments", payments[start_at:start_at + 800])
    broker.consume("payments", "ledger", 5000)
    broker.consume("payments", "capture", 300)
    broker.consume("payments", "capture", 25, lambda nth: f"timeout after {30000 + nth} ms: POST card-gateway/v2/captures")
    broker.consume("payments", "capture", 5, "connect timeout: card-gateway:443")
    broker.push("mail-bulk", [{"partition": f"p{n % 8}", "payload": {"to": n}} for n in range(900)])
    broker.consume("mail-bulk", "newsletter", 100)
    broker.push("a-queue-with-a-very-long-name-that-somebody-made-up/of-several-parts/and-never-read", [{"payload": 1}])
    database.run(broker.name, AGE + MORE_LETTERS)
    for name in ("orders", "stock", "search-index", "mail", "shipping", "invoices", "refunds"):
        broker.push(name, [{"partition": f"{name}-{n % 20}", "transactionId": f"{name}-{n}", "payload": order(n)} for n in range(200)])
        broker.consume(name, "worker", 400)
    for name, group, number, reason in [("mail", "transactional", 15, lambda n: f"550 mailbox unavailable, session {n}"),
                                        ("shipping", "labels", 12, lambda n: f"postcode {9000 + n} is not served by DPD"),
                                        ("invoices", "pdf", 4, "field price.amount is missing")]:
        broker.consume(name, group, number, reason)
        broker.consume(name, group, 400)
    broker.call("POST", "/api/v1/kv", [{"op": "put", "ns": "carts", "key": f"cus_{n}", "value": order(n), "ttlSeconds": 7200} for n in range(9)])
    broker.call("POST", "/api/v1/timers", [{"op": "schedule", "queue": "mail", "timerKey": f"remind/cus_{n}", "delayMs": 3_600_000 * n, "txn": f"r{n}",
                                            "payload": base64.b64encode(json.dumps(order(n)).encode()).decode()} for n in range(1, 9)])
    until("the statistics", lambda: broker.call("POST", "/api/v1/stats/refresh", {})[0] == 200)
    database.run(broker.name, HISTORY)


def live_traffic(broker, stop):
    """Some messages a second, so that figures move."""
    number = 100000
    while not stop.wait(0.3):
        number += 1
        broker.push("orders", [{"partition": f"orders-{number % 20}", "transactionId": f"order-{number}", "payload": order(number)}])
        broker.consume("orders", "worker", 100)


class Proxy(http.server.BaseHTTPRequestHandler):
    """Puts a broker below a path."""
    address = ""
    protocol_version = "HTTP/1.1"

    def forward(self):
        name = self.path.split("?")[0].removeprefix(PREFIX + "/console/")
        if os.environ.get("REGENT_CONSOLE_SOURCES") and name in ("style.css", "console.js"):  # to see a change without a build
            text = (ROOT / "src/http/console" / name).read_bytes()
            self.send_response(200)
            self.send_header("content-type", "text/css" if name.endswith("css") else "text/javascript")
            self.send_header("content-length", str(len(text)))
            self.end_headers()
            return self.wfile.write(text)
        connection = http.client.HTTPConnection(self.address, timeout=30)
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name: value for name, value in self.headers.items() if name.lower() not in ("connection", "accept-encoding")}
        if not self.path.startswith(PREFIX + "/"):
            self.send_response(404)
            self.send_header("content-length", "0")
            return self.end_headers()
        connection.request(self.command, self.path.removeprefix(PREFIX), body, headers)
        answer = connection.getresponse()
        text = answer.read()
        self.send_response(answer.status)
        for name, value in answer.getheaders():
            if name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_GET = do_POST = forward

    def handle(self):
        try:
            super().handle()
        except ConnectionError:  # the browser has gone to another page
            pass

    def log_message(self, *_):
        pass
