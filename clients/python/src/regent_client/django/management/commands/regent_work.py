import math
import signal
import sys
import threading
import time
from argparse import ArgumentParser
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import django
from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, CommandError
from django.db import close_old_connections, connections

from regent_client import RegentError, UnavailableError
from regent_client.django import job_scope
from regent_client.django._exit import end_soon

if TYPE_CHECKING:
    from regent_client.django._declarations import Declarations
    from regent_client.django.backend import RegentBackend

WORK_OPTIONS = "concurrency timeout_seconds shutdown_seconds lease_seconds retry_limit retry_delays start until_empty".split()
DECLARE_INTERVAL_SECONDS = 1
# EX_TEMPFAIL of sysexits.h.
PENDING_CODE = 75
PENDING = "No task is ready, but some are delayed, waiting for a retry or a limit, running elsewhere, or paused."
INTERRUPTED = "A signal stopped the worker before it had emptied its queues."


class Command(BaseCommand):
    help = "Runs the tasks of Regent's backend for django.tasks, until SIGTERM or Ctrl-C."
    _owns_process = False

    def add_arguments(self, parser: ArgumentParser) -> None:
        add = parser.add_argument
        add("--backend", default="default", metavar="ALIAS", help="The backend's alias in TASKS. Default: default.")
        add("--queue", action="append", metavar="NAME", help="Serve only this queue. Repeat the flag for several. Default: all in QUEUES.")
        add("--concurrency", type=int, metavar="N", help="How many tasks of each queue run at a time, in threads. Default: 1.")
        add("--timeout-seconds", type=float, metavar="N", help="Fail a task that runs for longer. Default: no limit.")
        add("--shutdown-seconds", type=float, metavar="N", help="How long running tasks may take to finish at shutdown. Default: 25.")
        add("--lease-seconds", type=int, metavar="N", help="How soon the tasks of a dead worker run again. Default: 30.")
        add(
            "--retry-limit",
            type=retry_limit,
            metavar="N",
            help="How often a task is retried, or 'unlimited'. Default: the queue's if set, else 3, or unlimited in an ordered partition.",
        )
        add(
            "--retry-delays",
            type=float,
            nargs="*",
            metavar="SECONDS",
            help="The delay before each retry. The last one repeats, and the flag alone retries immediately. Default: 2 10 50 ...",
        )
        add("--start", choices=["all"], help="Run all stored tasks, even if a worker with a named group has already finished some.")
        add(
            "--until-empty",
            action="store_true",
            help=f"Exit when no task is ready. The exit code is {PENDING_CODE} if tasks are still unfinished, and 1 after a signal.",
        )

    def run_from_argv(self, argv: list[str]) -> None:
        """Unlike `call_command`, this owns the process."""
        self._owns_process, code = True, 1
        try:
            super().run_from_argv(argv)
            code = 0
        except SystemExit as ending:
            code = ending.code if isinstance(ending.code, int) else 1
            raise
        finally:
            end_soon(code)

    def handle(self, *_: object, **options: Any) -> None:
        with _exit_on_signals(INTERRUPTED if options["until_empty"] else 0):
            backend = _backend(options["backend"])
            if connections[backend._options.database].in_atomic_block:
                raise CommandError(
                    "A worker cannot see the tasks and rows of an open transaction, such as that of a TestCase. "
                    "In a test, use regent_client.django.testing.BrokerTestCase."
                )
            try:
                ending = self._work(backend, options)
            except RegentError as error:
                raise CommandError(str(error)) from error
        if ending == "pending":
            # A test may well leave a task that waits for its retry.
            if self._owns_process:
                raise CommandError(PENDING, returncode=PENDING_CODE)
            self.stderr.write(PENDING)
        elif ending != "empty" and options["until_empty"]:
            raise CommandError(INTERRUPTED)

    def _work(self, backend: "RegentBackend", options: Mapping[str, Any]) -> str:
        from django.tasks.exceptions import InvalidTask

        from regent_client.django import _mismatch
        from regent_client.django._declarations import Declarations
        from regent_client.django._handler import Handler

        names = _queue_names(backend, options["queue"])
        declarations = Declarations(backend, names, self.stderr.write)
        try:
            handler = Handler(backend, declarations)
        except InvalidTask as error:
            raise CommandError(str(error)) from error
        try:
            queues = [backend.client.queue(name) for name in names]
            workers = [queue.worker(handler, around=job_scope, **{name: options[name] for name in WORK_OPTIONS}) for queue in queues]
        except (TypeError, ValueError) as error:
            raise CommandError(str(error)) from error
        # This thread only waits from now on, and must not hold a connection of Django's pool.
        close_old_connections()
        # A test that drains the queues stays quiet.
        is_quiet = options["verbosity"] <= options["until_empty"]
        self._declare(declarations, may_wait=not options["until_empty"], is_quiet=is_quiet)
        if warning := _mismatch.find(backend):
            self.stderr.write(warning)
        if not is_quiet:
            paths = sorted({task.module_path for task in handler.tasks.values()})
            self.stdout.write(f"Serving the queues: {', '.join(names)}. Known tasks: {len(paths)}.")
            for path in paths if options["verbosity"] > 1 else ():
                self.stdout.write(f"  {path}")
            self.stdout.flush()
        with declarations.kept():
            ending = backend.client.work(*workers)
        if ending == "empty":
            declarations.after_drain()
        return ending

    def _declare(self, declarations: "Declarations", may_wait: bool, is_quiet: bool) -> None:
        """A worker outlasts an outage, also one that began before its start."""
        while True:
            try:
                return declarations.declare_all(is_quiet)
            except (TypeError, ValueError) as error:
                raise CommandError(f"Cannot declare the queues with their QUEUE_OPTIONS: {error}") from error
            except UnavailableError as error:
                if not may_wait:
                    raise
                self.stderr.write(f"Waiting for the broker: {error}")
                time.sleep(DECLARE_INTERVAL_SECONDS)


def retry_limit(text: str) -> float:
    return math.inf if text == "unlimited" else int(text)


def _backend(alias: str) -> "RegentBackend":
    if django.VERSION < (6, 0):
        raise CommandError(
            f"This command runs the tasks of django.tasks, which needs Django 6.0 or newer. With Django {django.get_version()}, "
            "write a command that calls queue.work(handler, around=job_scope)."
        )
    from django.tasks import task_backends

    from regent_client.django.backend import RegentBackend

    try:
        backend = task_backends[alias]
    except ImproperlyConfigured as error:
        raise CommandError(f"Cannot load TASKS[{alias!r}]: {error}") from error
    if not isinstance(backend, RegentBackend):
        raise CommandError(
            f"TASKS[{alias!r}] uses {type(backend).__name__}. Set its BACKEND to regent_client.django.backend.RegentBackend, "
            "or choose another alias with --backend."
        )
    return backend


def _queue_names(backend: "RegentBackend", given: list[str] | str | None) -> list[str]:
    names = []
    for text in [given] if isinstance(given, str) else given or ():
        names += [text] if text in backend.queues else [name.strip() for name in text.split(",") if name.strip()]
    if given is not None and not names:
        raise CommandError("--queue needs the name of a queue.")
    if not (names or backend.queues):
        raise CommandError(f"QUEUES of TASKS[{backend.alias!r}] is empty, so name the queues with --queue.")
    if backend.queues and (unknown := set(names) - backend.queues):
        raise CommandError(f"The queue {min(unknown)!r} is not in QUEUES of TASKS[{backend.alias!r}]: {', '.join(sorted(backend.queues))}.")
    return sorted(set(names) or backend.queues)


@contextmanager
def _exit_on_signals(code: int | str) -> Iterator[None]:
    """Covers the time before `work` handles SIGTERM. Without a handler, the first process of a container would ignore that signal."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.signal(signal.SIGTERM, lambda *_: sys.exit(code))
    try:
        yield
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    finally:
        signal.signal(signal.SIGTERM, previous or signal.SIG_DFL)
