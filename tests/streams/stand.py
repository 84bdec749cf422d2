"""A broker with its own PostgreSQL, and a small HTTP client."""

import contextlib
import http.client
import json
import pathlib
import shutil
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "first-run"))

import broker as brokers
import environment


@contextlib.contextmanager
def running_broker(binary):
    """Starts a broker in a temporary folder. The folder with the logs is kept if the run fails."""
    run_dir = pathlib.Path(tempfile.mkdtemp(prefix="regent-streams-"))
    run_dir.chmod(0o755)  # A broker that runs as root runs PostgreSQL as another user.
    broker = brokers.Broker(environment.broker_binary(binary), run_dir)
    try:
        broker.start()
        yield broker
    except BaseException:
        print(f"the logs are in {run_dir}", file=sys.stderr)
        raise
    finally:
        broker.stop()
        broker.stop_database()
    shutil.rmtree(run_dir)


class Connection:
    """One persistent connection to a broker."""

    def __init__(self, broker):
        self.http = http.client.HTTPConnection("127.0.0.1", broker.port, timeout=120)

    def call(self, path, body=None):
        """Sends a GET, or a POST if there is a body, and returns the decoded response."""
        encoded = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        self.http.request("GET" if body is None else "POST", path, encoded)
        response = self.http.getresponse()
        text = response.read()
        if response.status >= 300:
            raise SystemExit(f"{path}: {response.status} {text[:300]!r}")
        return json.loads(text) if text else None

    def push(self, items):
        statuses = {result["status"] for result in self.call("/api/v1/push", {"items": items})}
        if statuses != {"queued"}:
            raise SystemExit(f"a push returned {statuses}")
