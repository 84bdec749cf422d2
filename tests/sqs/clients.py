"""Checks boto3, Celery and sqs-consumer side by side. The arguments are the command that starts the Node.js example.

`run` starts this in a folder with the Python examples of docs/guides/sqs.md, and sets the endpoint and the credentials.
"""

import contextlib
import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import boto3
import jobs
import tasks
from botocore.auth import SigV4QueryAuth
from botocore.awsrequest import AWSRequest

TIMEOUT_SECONDS = 120
sqs = boto3.client("sqs", endpoint_url=os.environ["AWS_ENDPOINT_URL"])


def wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)


def is_empty(queue: str) -> bool:
    attributes = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["All"])["Attributes"]
    return all(attributes[f"ApproximateNumberOfMessages{state}"] == "0" for state in ("", "NotVisible", "Delayed"))


@dataclass
class Worker:
    process: subprocess.Popen[bytes]
    log: Path

    def expect(self, text: str) -> None:
        wait_for(repr(text), lambda: text in self.log.read_text() or self.process.poll() is not None)
        assert text in self.log.read_text(), f"the worker exited before it printed {text!r}"


@contextlib.contextmanager
def running(*command: str, **variables: str) -> Iterator[Worker]:
    """Starts a worker. At the end of the block, it is killed with SIGKILL, together with its child processes."""
    with tempfile.NamedTemporaryFile() as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | variables, start_new_session=True)
        try:
            yield Worker(process, Path(log.name))
        except Exception:
            print(f"The output of {command}:\n{Path(log.name).read_text()[-4000:]}")
            raise
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def check_boto3() -> str:
    example = runpy.run_path("billing.py")
    assert example["message"].body == '{"total": 19.99}' and is_empty("orders.fifo")
    parameters = {"Action": "GetQueueUrl", "QueueName": "orders.fifo", "Ignored": "a b+c/~ß"}
    request = AWSRequest("GET", f"{sqs.meta.endpoint_url}/", params=parameters)
    SigV4QueryAuth(boto3.Session().get_credentials(), "sqs", "eu-west-1").add_auth(request)
    with urllib.request.urlopen(request.url, timeout=TIMEOUT_SECONDS) as response:
        assert b"/orders.fifo</QueueUrl>" in response.read()
    return "boto3: the example and a presigned URL work"


def check_celery() -> str:
    command = (sys.executable, "-m", "celery", "-A", "jobs", "worker", "--concurrency", "2")
    with running(*command, HANG="1") as worker:
        for number in range(20):
            tasks.add.delay(number, 100)
        for number in range(20):
            worker.expect(f"the sum is {number + 100}")
        jobs.postponed.apply_async([time.time() + 1], countdown=1)
        jobs.flaky.delay()
        worker.expect("the countdown has ended")
        worker.expect("succeeded after two retries")
        jobs.interrupted.delay()
        worker.expect("the long task has started")
    with running(*command) as worker:
        worker.expect("the long task has ended")
        wait_for("Celery's acknowledgements", lambda: is_empty("celery"))
    return "Celery: tasks, a countdown, retries and acks_late with a killed worker work"


def check_consumer() -> str:
    queue = sqs.create_queue(QueueName="videos")["QueueUrl"]
    # The job takes longer than the visibility timeout that `run` has put into the example.
    sqs.send_message(QueueUrl=queue, MessageBody=json.dumps({"file": "intro.mp4", "seconds": 9}))

    def is_done() -> bool:
        assert "Messages" not in sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=1), "the heartbeats did not keep the message hidden"
        return is_empty(queue)

    with running(*sys.argv[1:]) as worker:
        worker.expect("encoding intro.mp4")
        wait_for("the end of the job", is_done)
        assert worker.log.read_text().count("encoding intro.mp4") == 1
        worker.process.terminate()
        assert worker.process.wait(TIMEOUT_SECONDS) == 0
    return "sqs-consumer: heartbeats and shutdown work"


if __name__ == "__main__":
    with ThreadPoolExecutor() as pool:
        for outcome in [pool.submit(check) for check in (check_celery, check_consumer, check_boto3)]:
            print(outcome.result())
