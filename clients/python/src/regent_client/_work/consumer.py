import math
from collections.abc import Callable
from functools import partial
from typing import Any

from .._api import Api
from .._errors import Cancelled, DeadLetter, RegentError, RetryLater, ungroup
from .._job import BaseJob
from .._json import Json
from .._log import log
from .acks import Acks
from .backlog import Backlog
from .exchange import Exchange
from .halves import Pause, put_back
from .lease import Lane, Lease
from .options import Plan
from .outcome import INTERRUPTED, NOT_COMMITTED, NOT_STARTED, describe, nack_for
from .pace import BATCH_MAX, Pace
from .pops import Finding, Pops
from .postponements import Postponements
from .renewals import Renewals
from .run import Run, WrongForm, is_alarming, level
from .suspects import WAITS_ITS_TURN, Suspects

TICK_SECONDS = 0.1
DECAY_SECONDS = 0.25
# The pause after an empty pop that did not wait, as in pop maintenance mode.
POLL_PAUSE_SECONDS = 0.5
# Jobs that have waited this long for a slot are handed back to other workers. In a namespace, a pop that was sized for quick jobs can
# bring slow ones from another queue, which must not keep urgent jobs waiting.
WAIT_MAX_SECONDS = {"queue": 1, "namespace": 0.25}
# A pop this young may be about to return jobs, which would stay leased if it were cancelled.
POP_GRACE_SECONDS = 1
LAST_ACKS_SECONDS = 4
# A pop by namespace waits at most this long for earlier acks.
ACKS_FIRST_SECONDS = 2
# A handler counts as abandoned if it runs this much longer than its time limit.
ABANDON_SECONDS = 1
ABANDONED_MAX = 10


class Consumer:
    """The state of the work on one source. A runner sends its `exchanges`, and calls the handler between `take` and `finish`."""

    def __init__(self, api: Api, plan: Plan, make_job: Callable[[str, Json], BaseJob[Any]], now: float) -> None:
        self.plan, self._make_job = plan, make_job
        self.failure: BaseException | None = None
        # When the latest pop began, if it found nothing.
        self.empty_at = -math.inf
        self._wait_max = WAIT_MAX_SECONDS[plan.source.kind]
        self._pace, self._backlog = Pace(plan.concurrency), Backlog()
        self._pause = Pause(plan.retry_delay_ms(0) / 1000)
        self._postponements, self._suspects = Postponements(api, plan), Suspects(plan)
        self._pops, self._acks = Pops(api, plan, now), Acks(api, plan, self._postponements, self._checked)
        # A handler that was given up after its ack from SQL may still hold a lock. Its nack must not hold up the other acks.
        self._locked_acks = Acks(api, plan, self._postponements, self._checked)
        self._leases: set[Lease] = set()
        # No job starts until these leases have been renewed, or have ended.
        self._in_doubt: set[Lease] = set()
        self._runs: set[Run] = set()
        # Lanes that keep their slot until the broker has said whether a handler's own ack committed.
        self._checking: set[Lane] = set()
        self._timed_out: set[Run] = set()
        self._abandoned: set[Run] = set()
        self._pop: Exchange | None = None
        self._renewals = Renewals(api, plan.wait, self._renewed)
        # The latest response had no room for further jobs of an ordered partition, which no pop can get until these are done.
        self._is_truncated = False
        self._popped_at = self._pop_after = self._ticked_at = self._decayed_at = now
        self._holds_jobs = self._is_stopping = False
        self._jobs_deadline = self._acks_deadline = self._pop_wanted_at = math.inf

    @property
    def is_busy(self) -> bool:
        return bool(self._backlog or self._acks or self._locked_acks)

    @property
    def running(self) -> int:
        return len(self._runs)

    @property
    def finding(self) -> Finding:
        return self._pops.finding

    def exchanges(self, now: float) -> list[Exchange]:
        self._tick_if_due(now)
        if self._is_stopping:
            self._wind_down(now)
        wanted = self._renewals.exchanges()
        wanted += self._postponements.exchanges()
        wanted += filter(None, (self._acks.exchange(now), self._locked_acks.exchange(now)))
        batch = 0 if self._pop or self._is_stopping or now < self._pop_after else self._demand()
        self._pop_wanted_at = min(self._pop_wanted_at, now) if batch else math.inf
        if batch and not self._awaits_acks(now):
            self._pop_wanted_at = math.inf
            self._postponements.forget()
            self._pop = Exchange(self._pops.send(batch, self._backlog.open, now), partial(self._popped, batch))
            self._popped_at = now
            wanted.append(self._pop)
        return wanted

    def holds_jobs(self, now: float) -> bool:
        """Whether a late renewal must get out before another handler can block the process."""
        self._tick_if_due(now)
        return self._holds_jobs

    def idle_seconds(self, now: float) -> float:
        """How long the runner may sleep if nothing happens."""
        due_in = max(self._backlog.due_at(self.plan.size, self.plan.wait), self._pause.until, self._suspects.start_at) - now
        return max(min(due_in if due_in > 0 else math.inf, self._acks.due_at - now, TICK_SECONDS), 0)

    def startable(self, now: float) -> int:
        """How many handlers could start now."""
        plan, backlog = self.plan, self._backlog
        if self._in_doubt or not (backlog.ready or backlog.halves):
            return 0
        wait = 0 if self._is_truncated or (plan.until_empty and self.empty_at > -math.inf) else plan.wait
        if self._is_stopping or now < max(backlog.due_at(plan.size, wait), self._pause.until, self._suspects.start_at):
            return 0
        if backlog.halves:
            return min(self._free_slots(), 1)
        return min(self._free_slots(), len(backlog.ready), max(backlog.jobs // plan.size, 1))

    def take(self, now: float) -> Run | None:
        parts = []
        for lane, deliveries in self._backlog.take(self.plan.size, now) if self.startable(now) else ():
            if deliveries:
                parts.append((lane, jobs := [self._make_job(self.plan.source.name, delivery) for delivery in deliveries]))
                lane.jobs += jobs
            else:
                self._release(lane, now)
        if not parts:
            return None
        self._runs.add(run := Run(self.plan, parts, now))
        return run

    def finish(self, run: Run, raised: BaseException | None, now: float) -> None:
        if run not in self._runs:
            self._timed_out.discard(run)
            self._abandoned.discard(run)
            return
        self._pace.record(now - run.started_at)
        raised = ungroup(raised)
        if isinstance(raised, WrongForm):
            run.is_interrupted = True
            self._fail(TypeError(*raised.args), now)
        self._adjust_pause(run, raised, now)
        self._settle(run, raised, now)

    def stop(self, now: float, is_urgent: bool = False) -> None:
        self._is_stopping = True
        self._jobs_deadline = min(self._jobs_deadline, now if is_urgent else now + self.plan.shutdown_seconds)

    def has_stopped(self, now: float) -> bool:
        if not self._is_stopping or self._pop or self._runs:
            return False
        return not self.is_busy or now > max(self._jobs_deadline, self._acks_deadline)

    def interrupt_all(self, reason: str, now: float) -> None:
        for run in list(self._runs):
            run.interrupt(reason)
            self._give_up(run, reason, now)

    def _fail(self, error: BaseException, now: float) -> None:
        self.failure = self.failure or error
        self.stop(now)

    def _adjust_pause(self, run: Run, raised: BaseException | None, now: float) -> None:
        if raised is None and run.called and not run.is_interrupted:
            self._pause.reset()
        elif len(run.called) == 1 and run.is_failure(raised) and not isinstance(raised, DeadLetter):
            if run.may_halve(run.called[0]) and not run.called[0].failures:
                self._pause.begin(now)

    def _free_slots(self) -> int:
        return max(self.plan.concurrency - len(self._runs) - len(self._checking), 0)

    def _demand(self) -> int:
        free, waiting = self._free_slots(), len(self._backlog.ready)
        if len(self._acks) > 3 * BATCH_MAX or self._backlog.halves:
            return 0
        if self.plan.is_batch:
            # A truncated batch is about to start. A pop for the rest of it would make the next batch that small.
            return 0 if self._is_truncated and waiting else free and max(self.plan.size - self._backlog.jobs, 0)
        return self._pace.batch(max(free - waiting, 0), max(waiting - free, 0))

    def _awaits_acks(self, now: float) -> bool:
        """Until its ack arrives, an urgent job holds its partition or its customer's slot, and a pop would get a less urgent one."""
        return self.plan.source.kind == "namespace" and self._acks.oldest_at <= self._pop_wanted_at > now - ACKS_FIRST_SECONDS

    def _popped(self, batch: int, popped: Json | Exception, now: float) -> None:
        self._pop = None
        if isinstance(popped, Exception):
            self._pops.link.end()
            if not isinstance(popped, Cancelled):
                self._fail(popped, now)
            return
        if refusal := self._pops.inspect(popped):
            self._fail(refusal, now)
        deliveries = popped["messages"]
        self.empty_at = -math.inf if deliveries else self._popped_at
        if len(deliveries) < batch:
            self._pace.decay()
        if deliveries:
            self._tick_if_due(now)
            seconds = popped.get("leaseSeconds", self.plan.lease_seconds)
            lease = Lease(popped["leaseId"], popped.get("ordered", False), seconds, self._pops.link.complete(), now)
            # The next pop by namespace waits for the acks, and so does the end of a worker with `until_empty`.
            lease.acks_may_wait = popped.get("acksMayWait", False) and self.plan.source.kind == "queue" and not self.plan.until_empty
            self._is_truncated = "truncated" in popped
            self._pops.note_priority(lease, popped)
            self._accept(lease, deliveries, now)
        elif now - self._popped_at < self._pops.seconds / 2:
            self._pop_after = now + POLL_PAUSE_SECONDS

    def _accept(self, lease: Lease, deliveries: list[Json], now: float) -> None:
        self._leases.add(lease)
        self._pace.ordered = lease.ordered
        lanes = lease.split(deliveries)
        is_admitted = self._suspects.admit(lease, deliveries, now)
        for lane in lanes:
            if self._is_stopping or not is_admitted or self._postponements.covers(lane, now):
                self._acks.add(lane, lane.deliveries[0], NOT_STARTED if is_admitted else WAITS_ITS_TURN, now)
                lease.users -= 1
            else:
                self._backlog.add(lane)
        if lease.is_in_doubt:
            self._in_doubt.add(lease)
            self._renewals.renew([lease], now)

    def _settle(self, run: Run, raised: BaseException | None, now: float) -> None:
        self._runs.remove(run)
        blameless = {lane: jobs for lane, jobs in run.parts if run.is_blameless(jobs[0], raised)} if raised is not None else {}
        # The handler's own acks may have committed, and only a nack can find that out.
        is_halved = bool(blameless) and run.withdraw()
        if is_halved:
            put_back(list(blameless.items()))
        # With the error's text in its place, a `DeadLetter` costs the jobs a retry, in which each runs alone.
        shared = describe(raised) if blameless and isinstance(raised, DeadLetter) else raised
        for lane, jobs in reversed(run.parts):
            if is_halved and lane in blameless:
                self._backlog.resume(lane)
                continue
            if run.is_interrupted and lane.is_lost(now):
                # The lease must expire. A `retry` ack that still arrived in time would hide this delivery from `max_deliveries`.
                lane.deliveries.clear()
            elif _has_acked_in_sql(jobs[-1]) and not lane.deliveries and run.has_succeeded(jobs, raised):
                lane.lease.unchecked.append((lane, jobs))
            else:
                self._report(lane, jobs, shared if lane in blameless else raised, run.is_interrupted, now)
            if lane.deliveries and _may_hold_a_lock(jobs):
                # The slot must not wait for a hung transaction.
                self._locked_acks.add(lane, lane.deliveries[0], {**NOT_STARTED, "probe": True}, now)
                lane.deliveries.clear()
            if lane.checks and lane.deliveries:
                self._checking.add(lane)
            else:
                self._proceed(lane, now)
        if self._postponements:
            for lane in self._backlog.remove(lambda lane: self._postponements.covers(lane, now)):
                self._release(lane, now)

    def _report(self, lane: Lane, jobs: list[BaseJob[Any]], raised: BaseException | str | None, is_interrupted: bool, now: float) -> None:
        # A handler's own ack also covers the earlier jobs of its lane.
        last = {job._own_ack: index for index, job in enumerate(jobs)}
        acks = self._locked_acks if _may_hold_a_lock(jobs) else self._acks
        for index in range(last.get("done", -1) + 1, len(jobs)):
            job, in_sql = jobs[index], index <= last.get("sql", -1)
            error = raised if job.error is None else job.error
            if error is None and in_sql:
                error = NOT_COMMITTED
            if error is None and not is_interrupted:
                acks.add(lane, job._delivery, None, now)
                continue
            # An interrupted handler may have returned early, so its job is not complete.
            nack = INTERRUPTED if is_interrupted or error is None else nack_for(error, job, self.plan)
            if isinstance(error, RetryLater) and error.whole_partition and not is_interrupted:
                self._postponements.add(job, nack["delayMs"], now)
            if job is jobs[-1]:
                # This tells the broker that the later jobs of the partition have not started.
                nack = {**nack, "started": True}
            is_check = in_sql or index <= last.get("sent", -1)
            acks.add(lane, job._delivery, {**nack, "probe": True} if is_check else nack, now, is_check)
            lane.checks += is_check
            lane.is_alarming = error is NOT_COMMITTED and is_alarming(job)
            if not is_check:
                # The nack releases the rest of the lane.
                if lane.deliveries:
                    self._pace.decay()
                return lane.deliveries.clear()

    def _checked(self, lane: Lane, code: str | None, now: float) -> None:
        lane.checks -= 1
        if code is None:
            text = "a job of %s is not complete, because its handler's own ack did not commit"
            log.log(level(lane.is_alarming), text, self.plan.source)
        if code == "rejected":
            lane.lost = True
        elif code != "already_completed":
            lane.deliveries.clear()
        if not lane.checks and lane in self._checking:
            self._checking.remove(lane)
            self._proceed(lane, now)

    def _proceed(self, lane: Lane, now: float) -> None:
        # A long lane was taken for quick jobs. If they turn out slow, it must not keep other partitions waiting.
        is_long = lane.length > self.plan.concurrency * self.plan.size
        # An urgent job may need the only free slot.
        is_in_the_way = self.plan.source.kind == "namespace" and self._free_slots() <= 1
        if lane.half or (lane.deliveries and not ((is_long or is_in_the_way) and now - lane.lease.received_at > self._wait_max)):
            self._backlog.resume(lane)
        else:
            self._release(lane, now)

    def _release(self, lane: Lane, now: float) -> None:
        if lane.deliveries:
            self._acks.add(lane, lane.deliveries[0], INTERRUPTED if lane.half else NOT_STARTED, now)
        lane.lease.lane_ended_at = now
        self._backlog.close(lane)

    def _give_up(self, run: Run, reason: str, now: float) -> None:
        run.give_up(reason)
        self._settle(run, TimeoutError(reason), now)

    def _tick_if_due(self, now: float) -> None:
        if now - self._ticked_at < TICK_SECONDS / 2:
            return
        self._ticked_at = now
        # Waiting for a slow broker must not shrink the batches, which would load it even more.
        if now - self._decayed_at >= DECAY_SECONDS:
            self._decayed_at = now
            if self._runs:
                self._pace.decay()
        if len(self._backlog.ready) > (0 if self._backlog.halves else self._free_slots() * self.plan.size):
            self._hand_back_overdue(now)
        self._watch_leases(now)
        self._watch_handlers(now)

    def _hand_back_overdue(self, now: float) -> None:
        cutoff = now - self._wait_max - self.plan.wait
        overdue = self._backlog.remove(lambda lane: lane.lease.received_at < cutoff and not lane.has_begun)
        if overdue:
            # Taking the jobs in advance again would hold their partitions' slots.
            self._pace.stop_prefetching()
        if overdue and self.plan.source.kind == "namespace":
            # The younger jobs would overtake those that are handed back, which may be more urgent.
            overdue += self._backlog.remove(lambda lane: not lane.has_begun)
        for lane in overdue:
            self._release(lane, now)

    def _watch_leases(self, now: float) -> None:
        if self._pop and (arriving := self._pops.link.lease):
            self._leases.add(arriving)
        self._leases = {lease for lease in self._leases if lease.users and now < lease.expires_at}
        self._in_doubt &= self._leases
        self._holds_jobs = any([lease.holds_jobs(now) for lease in self._leases])
        due = self._renewals.due(self._leases, now)
        for lease in due:
            while lease.unchecked:
                self._report(*lease.unchecked.pop(), None, False, now)
        self._renewals.renew(due, now)

    def _renewed(self, lease: Lease, is_alive: bool, sent_at: float) -> None:
        lease.renewing = False
        self._in_doubt.discard(lease)
        if is_alive and lease in self._leases:
            lease.renewed(sent_at)
        else:
            lease.end()

    def _watch_handlers(self, now: float) -> None:
        limit = self.plan.timeout_seconds
        for run in [run for run in self._timed_out if now - run.started_at > limit + ABANDON_SECONDS]:
            log.warning("the handler of %s ignores its interruption, and was abandoned", run)
            self._timed_out.remove(run)
            self._abandoned.add(run)
        if len(self._abandoned) > max(ABANDONED_MAX, self.plan.concurrency) and not self.failure:
            error = RegentError(f"{len(self._abandoned)} abandoned handlers of {self.plan.source} still run; restart the process")
            # `asyncio.run` waits for those handlers before it raises the error.
            log.error("%s", error)
            self._fail(error, now)
        for run in list(self._runs):
            if now - run.started_at > limit:
                reason = f"the job timed out at its time limit of {limit:g} s (timeout_seconds)"
                run.timeout = TimeoutError(reason)
                self._give_up(run, reason, now)
                self._timed_out.add(run)
                run.interrupt(reason)
            elif not run.is_interrupted and run.has_lost_a_lease(now):
                run.interrupt("its lease was lost")

    def _wind_down(self, now: float) -> None:
        if now >= self._jobs_deadline:
            self.interrupt_all("the shutdown deadline has passed", now)
        while self._backlog.halves:
            self._release(self._backlog.halves.popleft(), now)
        for lane in self._backlog.remove(lambda _: True):
            self._release(lane, now)
        self._acks.hurry()
        if self._pop:
            # The open pop would take the jobs that acks release, and could be cancelled with them.
            self._acks.postpone(now + TICK_SECONDS / 2)
        if self._pop and now > self._popped_at + POP_GRACE_SECONDS:
            self._pop.cancel()
            self._pops.link.end()
            self._pop = None
        if not (self._pop or self._runs):
            self._acks_deadline = min(self._acks_deadline, now + LAST_ACKS_SECONDS)


def _has_acked_in_sql(job: BaseJob[Any]) -> bool:
    """If the call raised and the handler ignored that, the job is checked immediately instead of waiting for its lease."""
    return job._own_ack == "sql" and job._ack_call == "returned"


def _may_hold_a_lock(jobs: list[BaseJob[Any]]) -> bool:
    return jobs[0]._given_up is not None and any(job._own_ack == "sql" for job in jobs)
