"""Keeps a worker's queues declared while it runs."""

import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from .. import AuthError, Job, MissingPermissionError, RegentError, RequestError
from .backend import RegentBackend

CHECK_SECONDS = 10
# A queue that was created by a configure request has another default.
LEASE_OF_PUSHED_QUEUE = 60
UNORDERED_LEASE = re.compile(r".{14}7[89a-f].{12}0{8}")


def is_ordered(job: Job[Any]) -> bool:
    return not UNORDERED_LEASE.fullmatch(job._delivery["leaseId"])


class Declarations:
    """Declares a queue again only if it was deleted, or has not yet accepted `ordered`.

    Restoring every option that differs would undo an operator's changes, and old and new workers would overrule each other in a deployment.
    """

    def __init__(self, backend: RegentBackend, names: Sequence[str], warn: Callable[[str], object]) -> None:
        self._client, self._alias, self._warn = backend.client, backend.alias, warn
        self._given = {name: backend._options.queue_options.get(name, {}) for name in names}
        self._lock = threading.Lock()
        self._ids: dict[str, str] = {}
        # The queues that have refused their value of `ordered`.
        self._refusing: set[str] = set()
        # The queues whose latest job was ordered.
        self._seen_ordered: set[str] = set()
        self._last_error = ""

    def declare_all(self, is_quiet: bool) -> None:
        existing = self._present_ids()
        for name, given in self._given.items():
            before = self._present_options(name) if name in existing and "ordered" not in given else {"ordered": False}
            self._declare(name)
            # The broker does not record whether the order was chosen, or is the default of a queue that an early task has created.
            is_expected = is_quiet and before.get("leaseTime") == LEASE_OF_PUSHED_QUEUE
            if before.get("ordered", True) and not is_expected and name not in self._refusing:
                self._warn(
                    f"The queue {name!r} was ordered, and is now unordered. If its tasks must run in order, "
                    f"add {name!r}: {{'ordered': True}} to QUEUE_OPTIONS in the OPTIONS of TASKS[{self._alias!r}]."
                )
        self._ids = self._present_ids()

    @contextmanager
    def kept(self) -> Iterator[None]:
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(CHECK_SECONDS):
                with self._lock:
                    self._check()

        threading.Thread(target=watch, name="regent-declare", daemon=True).start()
        try:
            yield
        finally:
            ended.set()

    def before_job(self, job: Job[Any]) -> None:
        """A deleted queue returns ordered, and one postponed task would then hold up all others. So that does not wait for the timer."""
        if not is_ordered(job):
            self._seen_ordered.discard(job.queue)
        elif job.queue not in self._seen_ordered and not self._given[job.queue].get("ordered"):
            with self._lock:
                if job.queue not in self._seen_ordered:
                    self._check()
                    self._seen_ordered.add(job.queue)

    def after_drain(self) -> None:
        """An empty queue accepts `ordered`."""
        if self._refusing:
            with self._lock:
                self._check()

    def _check(self) -> None:
        try:
            present = self._present_ids()
            deleted = [name for name in self._given if present.get(name) != self._ids.get(name)]
            for name in sorted({*deleted, *self._refusing}):
                self._declare(name)
            if deleted:
                self._ids |= {name: id for name, id in self._present_ids().items() if name in deleted}
                self._warn(f"These queues were deleted, and are now declared again: {', '.join(deleted)}.")
            self._last_error = ""
        except (RegentError, TypeError, ValueError) as error:
            if str(error) != self._last_error:
                self._warn(f"Cannot check the options of the queues, and will try again: {error}")
            self._last_error = str(error)

    def _declare(self, name: str) -> None:
        queue, options = self._client.queue(name), {"ordered": False, **self._given[name]}
        if options["ordered"]:
            # An ordered queue cannot keep these limits from an earlier declaration.
            options = {"max_concurrency_per_partition": 0, "max_rate_per_partition": 0, **options}
        try:
            queue.declare(**options)
        except RequestError as error:
            # A token that may only consume can serve a queue for which the settings ask nothing.
            if error.status != 409 and (self._given[name] or not isinstance(error, MissingPermissionError)):
                raise
            if name not in self._refusing:
                if error.status == 409:
                    # Only a worker can empty the queue, so it must start. An ordered queue would refuse the limits per partition.
                    others = {key: value for key, value in options.items() if key != "ordered" and not key.endswith("_per_partition")}
                    queue.declare(**others)
                self._refusing.add(name)
                self._warn(f"The queue {name!r} cannot have ordered={options['ordered']} yet, so the worker keeps trying: {error}")
        else:
            if name in self._refusing:
                self._refusing.remove(name)
                self._warn(f"The queue {name!r} now has ordered={options['ordered']}.")

    def _present_ids(self) -> dict[str, str]:
        """The route for a single queue would list all of its partitions."""
        try:
            queues = self._client.request("GET", "/api/v1/resources/queues?stats=cached")["queues"]
        except AuthError:
            # A token that may not list queues can still serve them.
            return self._ids
        return {queue["name"]: queue["id"] for queue in queues if queue["name"] in self._given}

    def _present_options(self, name: str) -> Any:
        return self._client.request("POST", "/api/v1/configure", {"queue": name, "mode": "merge", "options": {}})["options"]
