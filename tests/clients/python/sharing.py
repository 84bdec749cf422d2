"""Acks and pushes that wait to share a request. The programs stretch each wait to an hour, so that only the rules can end it."""

from bench import Bench, equal, on_both_kinds, trial, until


@on_both_kinds
def acks_share_a_request_that_a_shutdown_sends(t: Bench) -> None:
    gateway = t.gateway()
    text = """
        async def handle(job):
            print(job.id)
        run(queue.work(handle))
    """
    program = t.program(text, "from regent_client._work import acks; acks.INTERVAL_SECONDS = 3600", REGENT_URL=gateway.url)
    for name in "abc":
        t.push(name)
        equal(program.stdout.readline(), f"{name}\n")
    until(lambda: len(gateway.seen("pop")) > 3)
    program.terminate()
    equal((program.wait(), [len(ack.body["acknowledgments"]) for ack in gateway.seen("ack")], t.depth()), (0, [1, 2], 0))


@trial
def a_crowded_line_waits_until_an_answered_caller_pushes_again(t: Bench) -> None:
    gateway = t.gateway()
    first = """
from regent_client import _crowding
_crowding.PERIOD_SECONDS, _crowding.CROWDED_FROM = 3600, 0
import asyncio, contextvars, threading, time
"""
    in_threads = "threading.Thread(target=queue.push, args=[number]).start()"
    in_tasks = "asyncio.create_task(queue.push(number), context=contextvars.Context())"
    text = f"""
        async def main():
            await queue.push(0)
            for number in range(1, 4):
                {in_threads if t.blocking else in_tasks}
                while sum(map(len, list(queue._client._producer._lines.values()))) < number:
                    await {"time" if t.blocking else "asyncio"}.sleep(0.01)
            await queue.push(4)
        run(main())
    """
    equal(t.program(text, first, REGENT_URL=gateway.url).wait(), 0)
    equal([[item["payload"] for item in push.body["items"]] for push in gateway.seen("push")], [[0], [1, 2, 3, 4]])


@on_both_kinds
def slow_jobs_fill_all_slots_after_quick_ones(t: Bench) -> None:
    async def handle(job) -> None:
        await t.note(job)
        if job.id[1:] == "slow":
            await t.hang()

    t.push(*(f"a{number}" for number in range(50)))
    t.work(handle, concurrency=20)
    until(lambda: len(t.seen) == 50)
    t.push(*(f"{letter}slow" for letter in "bcdefghijklmnopqrstu"))
    until(lambda: len(t.seen) == 70)
