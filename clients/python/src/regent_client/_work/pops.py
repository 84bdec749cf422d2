import math
from collections.abc import Iterable
from typing import Any, Literal
from urllib.parse import quote, urlencode

from .._api import Api, Response, Steps
from .._clock import monotonic
from .._errors import FilterMismatchError, RegentError, RequestError
from .._json import Json, decode_pop
from .._log import log
from .lease import Lane, Lease
from .link import Link
from .options import DEFAULT_GROUP, Plan

POLL_SECONDS = 20
# With `until_empty`, a pop waits just long enough for messages from SQL and from other brokers.
DRAIN_POLL_SECONDS = 0.5
DELIVERIES_DEFAULT = 5
LOGGED_QUEUES_MAX = 10_000
# While a higher priority waits, lower ones get one in this many slots.
SLOTS_PER_LOW_PRIORITY_SLOT = 5
# While its group has another filter, a worker polls with these delays, and repeats its error at this interval.
MISMATCH_DELAY_MIN, MISMATCH_DELAY_MAX = 0.25, 5.0
MISMATCH_ERROR_SECONDS = 60
# What a pop has found out about the group's jobs: none is left, some are on their way, or others are unfinished.
Finding = Literal["empty", "arriving", "pending"]


class Pops:
    """Builds a worker's pops, and checks that the broker serves them as asked."""

    def __init__(self, api: Api, plan: Plan, now: float) -> None:
        self._api, self._plan, self._started_at = api, plan, now
        self.link = Link(plan.lease_seconds, now)
        self.seconds = DRAIN_POLL_SECONDS if plan.until_empty else POLL_SECONDS
        query = {
            "consumerGroup": plan.group,
            "subscriptionMode": plan.start or "all",
            "leaseSeconds": plan.lease_seconds,
            "fallbackMaxDeliveries": DELIVERIES_DEFAULT if plan.max_deliveries is None else plan.max_deliveries,
            "keepOrder": "true",
            "timeout": int(self.seconds * 1000),
            "conflation": "true" if plan.newest_only else "false",
            "strictConflation": "true",
        }
        switches = {"guardStart": not plan.start, "preferLeaseTime": plan.prefers_lease_time, "reportUnfinished": plan.until_empty}
        query |= {name: "true" for name, is_on in switches.items() if is_on}
        optional = {"deliveryLimit": plan.max_deliveries, "retryLimit": plan.sent_retry_limit, "where": plan.where}
        query |= {name: value for name, value in optional.items() if value is not None}
        name = quote(plan.source.name, safe="")
        route = f"/queue/{name}?" if plan.source.kind == "queue" else f"?namespace={name}&"
        self._path = f"/api/v1/pop{route}{urlencode(query, quote_via=quote)}&wait=true&details=true"
        # The highest priority that had jobs at the latest pop by namespace.
        self._top_priority = 0
        # The latest lease whose jobs were taken ahead of a higher priority.
        self._taken_ahead: Lease | None = None
        self.finding: Finding = "pending"
        # When the latest pop began, and since when every pop has reported jobs that are on their way.
        self._sent_at, self._arriving_since = 0.0, math.inf
        self._has_popped, self._mismatch_logged_at = False, -math.inf
        self._warned: set[str] = set()
        self._logged_queues: set[str] = set()

    def send(self, batch: int, held: Iterable[Lane], now: float) -> Steps[Any]:
        self._sent_at = now
        share = f"&lowPriorityBatch={self._low_priority_batch(held, now)}" if self._plan.source.kind == "namespace" else ""

        def path() -> str:
            attempted_at = monotonic()
            age = "" if self._plan.start else f"&workerAgeMs={math.ceil(1000 * (attempted_at - self._started_at))}"
            return f"{self._path}&batch={batch}&partitions={batch}&maxBytes={self.link.begin(attempted_at)}{share}{age}"

        # A test or a cron container must not hang in an outage.
        total = self._api.timeout if self._plan.until_empty else math.inf
        attempt = self.seconds + min(total / 2, 10)
        on_data, delay = self.link.on_data, MISMATCH_DELAY_MIN
        while True:
            try:
                popped = yield from self._api.send("GET", path, None, _read, "work", total=total, attempt=attempt, on_data=on_data)
                self._has_popped = True
                return popped
            except FilterMismatchError as error:
                # An old worker outlasts a deployment that has changed the filter, so that a rollback resumes it.
                if not self._has_popped or self._plan.until_empty:
                    raise
                if monotonic() - self._mismatch_logged_at > MISMATCH_ERROR_SECONDS:
                    self._mismatch_logged_at = monotonic()
                    log.error("the worker takes no jobs while its group has another filter: %s", error)
            except RequestError as error:
                if error.status != 409 or self._plan.start:
                    raise
                starts = "start='all'" if self._plan.group == DEFAULT_GROUP else "start='all' or start='new'"
                raise RequestError(f"{error}. To create this group, give its worker the option {starts}", 409, error.code) from None
            yield delay
            delay = min(2 * delay, MISMATCH_DELAY_MAX)

    def note_priority(self, lease: Lease, popped: Json) -> None:
        lease.priority = popped.get("priority", 0)
        if "higherPriority" in popped:
            self._taken_ahead = lease

    def _low_priority_batch(self, held: Iterable[Lane], now: float) -> int:
        if ahead := self._taken_ahead:
            # One slot is more than the share of a small worker, so it leaves a gap in proportion to the time for which that slot was used.
            if now < ahead.received_at + (ahead.lane_ended_at - ahead.received_at) * SLOTS_PER_LOW_PRIORITY_SLOT / self._plan.concurrency:
                return 0
        plan, leases = self._plan, [lane.lease for lane in held if lane.lease.priority < self._top_priority]
        # The jobs of one pop fit into one batch.
        used = len(set(leases) if plan.is_batch else leases)
        return max(max(plan.concurrency // SLOTS_PER_LOW_PRIORITY_SLOT, 1) - used, 0) * plan.size

    def inspect(self, popped: Json) -> RegentError | None:
        """Returns the reason why the worker cannot go on, if there is one."""
        plan, messages = self._plan, popped["messages"]
        self._note_unfinished(popped.get("unfinished"))
        if "priority" in popped:
            self._top_priority = popped["higherPriority" if "higherPriority" in popped else "priority"]
        if messages and ("retryLimit" not in popped or (plan.prefers_lease_time and "leaseSeconds" not in popped)):
            # The worker still hands these jobs back, so the code for that must not rely on their details.
            return RegentError("the broker is too old: this client needs Regent 0.8.0 or newer to run a worker")
        if messages and plan.where and not popped.get("filtered"):
            return RegentError("the broker ignores the worker's filter: upgrade all brokers to Regent 0.9.0 or newer before you use where")
        if messages and plan.retry_limit is not None and messages[0]["retryLimit"] != plan.retry_limit:
            self._warn_once("the broker ignores the worker's retry_limit, which needs Regent 0.9.0 or newer")
        if plan.source.kind == "namespace":
            self._log_queues(messages)
        if plan.newest_only and popped.get("conflationConflict"):
            return RequestError(f"group {plan.group} has already read {plan.source} without newest_only; omit it or use a new group", 409)
        if popped.get("conflation") and not plan.newest_only:
            problem = f"group {plan.group} skips older jobs of {plan.source}, because its first pop chose newest_only"
            keep = "pass newest_only=True" if plan.source.kind == "queue" else "serve that queue alone with newest_only=True"
            return RequestError(f"{problem}; {keep} to keep skipping jobs, or use a new group to run them all", 409)
        if popped.get("conflation") and any(one.get("skipped") and one["partition"] == "Default" for one in messages):
            self._warn_once("newest_only skipped jobs in the partition Default, which all jobs without a partition share")
        return None

    def _note_unfinished(self, unfinished: str | None) -> None:
        """A queue counts as empty only if the broker reports that, which it does not during pop maintenance."""
        self._arriving_since = min(self._arriving_since, self._sent_at) if unfinished == "arriving" else math.inf
        if unfinished == "arriving" and self._sent_at - self._arriving_since < self._api.timeout:
            self.finding = "arriving"
        else:
            self.finding = "empty" if unfinished == "none" else "pending"

    def _log_queues(self, messages: list[Json]) -> None:
        """A queue joins a namespace by its name alone, so the handler may get jobs that nobody meant for it."""
        for queue in (message["queue"] for message in messages):
            if queue not in self._logged_queues and len(self._logged_queues) < LOGGED_QUEUES_MAX:
                self._logged_queues.add(queue)
                log.info("%s: group %s starts to serve queue %s", self._plan.source, self._plan.group, queue)

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            log.warning("%s: %s", self._plan.source, text)


def _read(response: Response) -> Json:
    popped: Json = {"messages": []} if response.status == 204 else decode_pop(response.text)
    if not isinstance(popped["messages"], list) or (popped["messages"] and "leaseId" not in popped):
        raise KeyError("messages")
    for message in popped["messages"] if "retryLimit" in popped else ():
        limit = message.get("retryLimit", popped["retryLimit"])
        message["retryLimit"] = math.inf if limit is None else limit
    return popped
