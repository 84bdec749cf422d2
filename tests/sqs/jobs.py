"""More tasks for the Celery application of docs/guides/sqs.md."""

import os
import signal
import time

from celery import Task
from tasks import app

# The task of a killed worker returns after this timeout.
app.conf.broker_transport_options["visibility_timeout"] = 5


@app.task
def postponed(not_before: float) -> None:
    print("the countdown has ended" if time.time() >= not_before else "too early")


@app.task(bind=True)
def flaky(task: Task) -> None:
    if task.request.retries < 2:
        raise task.retry(countdown=0.5)
    print("succeeded after two retries")


@app.task(acks_late=True)
def interrupted() -> None:
    print("the long task has started")
    if "HANG" in os.environ:
        signal.pause()
    print("the long task has ended")
