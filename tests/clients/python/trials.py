"""Runs each trial with the blocking and the asyncio client against the broker in REGENT_URL. Arguments select trials by name."""

import contextlib
import inspect
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor

import batch_acks
import batches
import connections
import features
import network
import options
import process
import retry_limits
import safety
import sharing
import slow_batches
import worker_defaults
from bench import Bench


def passes(trial, blocking, ordered):
    try:
        with contextlib.closing(Bench(blocking, ordered)) as bench:
            trial(bench)
    except BaseException:
        print(f"FAILED {trial.__name__} ({blocking=}, {ordered=})\n{traceback.format_exc(-3)}", flush=True)
        return False
    return True


def main(only, in_server=False):
    modules = [safety, features, batches, batch_acks, slow_batches, network, options, retry_limits, worker_defaults]
    modules += () if in_server else (process, connections, sharing)
    runs = [
        (trial, blocking, ordered)
        for module in modules
        for name, trial in inspect.getmembers(module, inspect.isfunction)
        if hasattr(trial, "kinds") and (not only or name in only)
        for blocking in ((True,) if in_server else (True, False))
        for ordered in trial.kinds
    ]
    # The trials mostly wait.
    with ThreadPoolExecutor(10) as pool:
        failed = list(pool.map(lambda run: passes(*run), runs)).count(False)
    print(f"{failed} of {len(runs)} trials failed" if failed or not runs else f"{len(runs)} trials passed", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
