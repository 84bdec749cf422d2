"""Runs one step's script, and leaves none of its processes behind: supervise.py NICENESS|terminal SCRIPT.

Orphaned processes, such as the PostgreSQL server of a killed broker, become children of this process. It can therefore end them, and
their CPU time counts towards the step. This needs Linux.
"""

import contextlib
import ctypes
import os
import signal
import sys
import time
from pathlib import Path

PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
# How long processes get to clean up before the next, stronger signal.
GRACE_SECONDS = 10
STOP_SIGNALS = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP}


def descendants() -> list[int]:
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError, IndexError):
            children.setdefault(int(stat.read_bytes().rpartition(b")")[2].split()[1]), []).append(int(stat.parent.name))
    found = [os.getpid()]
    for pid in found:
        found += children.get(pid, [])
    return found[1:]


def send(number: signal.Signals) -> None:
    for pid in descendants():
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def all_exit_within(seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    try:
        while os.waitpid(-1, os.WNOHANG)[0] or signal.sigtimedwait({signal.SIGCHLD}, max(0, deadline - time.monotonic())):
            pass
    except ChildProcessError:
        return True
    return False


def wait_for(script: int) -> int:
    """Returns the script's exit code. A request to stop is passed on as SIGINT, after which every script cleans up."""
    while (number := signal.sigwait({signal.SIGCHLD, *STOP_SIGNALS})) == signal.SIGCHLD:
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == script:
                code = os.waitstatus_to_exitcode(exited[1])
                return code if code >= 0 else 128 - code
    send(signal.SIGINT)
    return 128 + number


def main(priority: str, script: str) -> int:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, *STOP_SIGNALS})
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    if priority != "terminal":
        os.setsid()
        os.nice(int(priority))
        # Where Linux shares CPU time by session, nice alone has no effect.
        with contextlib.suppress(OSError):
            Path("/proc/self/autogroup").write_text(priority)
    # Python ignores SIGPIPE, and a shell's background job ignores SIGINT. The script must inherit neither.
    defaults = (signal.SIGPIPE, signal.SIGQUIT, *STOP_SIGNALS)
    code = wait_for(os.posix_spawnp("bash", ["bash", "-euo", "pipefail", "-c", script], os.environ, setsigmask=(), setsigdef=defaults))
    for number in (signal.SIGTERM, signal.SIGKILL, signal.SIGKILL):
        if all_exit_within(GRACE_SECONDS):
            break
        send(number)
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
