"""Does around a job what Django does around a request."""

import asyncio
import os
import sys
import threading
from contextlib import AsyncExitStack, suppress
from typing import Any

from asgiref.sync import ThreadSensitiveContext, sync_to_async
from django.core.cache import BaseCache, caches
from django.db import close_old_connections, connections, reset_queries
from django.db.backends.base.base import BaseDatabaseWrapper

from .._work.run import WrongForm


class Kept:
    """What the jobs of one thread hand on to its later jobs. It closes all of that when the thread ends."""

    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self.loop, self._pid = loop, os.getpid()
        self.connections: list[BaseDatabaseWrapper] = []
        # Some cache clients are not thread-safe, so concurrent asyncio jobs each need their own.
        self._idle_caches: list[dict[str, BaseCache]] = []

    def lend_caches(self) -> None:
        """Django keeps its cache clients in context variables, which a job does not inherit from the previous one."""
        for alias in caches:
            with suppress(AttributeError):
                del caches[alias]
        for alias, cache in (self._idle_caches.pop() if self._idle_caches else {}).items():
            caches[alias] = cache

    def take_caches_back(self) -> None:
        # Any other way to ask for an alias would create its client.
        in_use: Any = caches._connections  # type: ignore[attr-defined]
        self._idle_caches.append({alias: getattr(in_use, alias) for alias in caches if hasattr(in_use, alias)})

    def __del__(self) -> None:
        # A forked child drops the variables of the parent's other threads, whose sockets must stay usable.
        if sys.is_finalizing() or os.getpid() != self._pid:
            return
        for connection in self.connections:
            # gevent drops a greenlet's variables in another greenlet.
            connection.inc_thread_sharing()
            connection.close()
        for clients in self._idle_caches:
            for cache in clients.values():
                cache.close()


_thread = threading.local()


def _kept(loop: asyncio.AbstractEventLoop | None) -> Kept:
    name = "for_tasks" if loop else "for_calls"
    kept: Kept | None = getattr(_thread, name, None)
    # An asynchronous cache client works only in the loop that has opened it.
    if kept is None or kept.loop is not loop:
        setattr(_thread, name, kept := Kept(loop))
    return kept


class JobScope:
    def __enter__(self) -> None:
        with suppress(RuntimeError):
            asyncio.get_running_loop()
            raise WrongForm("with AsyncRegent, pass job_scope itself as around, or enter it with `async with`")
        reset_queries()
        close_old_connections()
        for connection in connections.all(initialized_only=True):
            _leave_tenant(connection)
        _kept(None).lend_caches()

    def __exit__(self, *_: object) -> None:
        kept = _kept(None)
        kept.take_caches_back()
        close_old_connections()
        kept.connections = list(connections.all(initialized_only=True))
        for connection in kept.connections:
            # The job has left an `atomic` block open, after which Django would never reconnect.
            if connection.closed_in_transaction:
                del connections[connection.alias]

    async def __aenter__(self) -> None:
        # The job's queries get a thread of their own, so that closing its connections cannot disturb another job.
        self._stack = AsyncExitStack()
        await self._stack.enter_async_context(ThreadSensitiveContext())
        _kept(asyncio.get_running_loop()).lend_caches()

    async def __aexit__(self, *_: object) -> None:
        async with self._stack:
            # A connection that a cancellation left open would be lost to Django's pool.
            await asyncio.shield(sync_to_async(_close_connections)())
            _kept(asyncio.get_running_loop()).take_caches_back()


def _close_connections() -> None:
    for connection in connections.all(initialized_only=True):
        # Under `async_to_sync`, as in an asynchronous test, the jobs run in the caller's thread and transaction.
        if not connection.in_atomic_block:
            connection.close()
            _leave_tenant(connection)


def _leave_tenant(connection: BaseDatabaseWrapper) -> None:
    """django-tenants keeps the chosen schema even when the connection closes, so the next job would read another customer's rows."""
    if reset := getattr(connection, "set_schema_to_public", None):
        reset()


def job_scope(job: object) -> JobScope:
    """Pass this as a worker's `around`, with `Regent` or `AsyncRegent`.

    It replaces broken and expired database connections, resets the schema of django-tenants, and lets later jobs reuse the cache
    clients. A blocking worker keeps its connections for `CONN_MAX_AGE`, and closes them when it ends. With asyncio each job connects
    anew, so use Django's connection pool.
    """
    return JobScope()
