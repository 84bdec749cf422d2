import threading
from collections import deque

from .._api import Api
from .._pushes import Call, KeyOrder, next_batch, remove_finished, send_batch
from .transport import Transport

Key = tuple[str, type[Call]]


class Producer:
    """The pushes of one process. It has no thread: the caller that is first in a queue's line sends for those behind it."""

    def __init__(self, api: Api, transport: Transport) -> None:
        self._api, self._transport = api, transport
        self._lock = threading.Lock()
        self._lines: dict[Key, deque[Call]] = {}
        self._turns: dict[Call, threading.Event] = {}
        self._order = KeyOrder()
        self._callers: set[int] = set()

    def send(self, queue: str, push: Call) -> None:
        if (caller := threading.get_ident()) in self._callers:
            # A signal handler or a log handler pushes within a push, and would wait for its own thread.
            return self._transport.run(send_batch(self._api, [push]))
        key = (queue, type(push))
        try:
            self._callers.add(caller)
            if push.names:
                self._await_earlier_changes(push)
            if push.outcome is None:
                self._send_in_turn(key, push)
        finally:
            self._leave(key, push)
            self._callers.discard(caller)

    def _await_earlier_changes(self, push: Call) -> None:
        with self._lock:
            turn = self._turns[push] = threading.Event()
            is_first = self._order.enter(push)
        if not is_first:
            turn.wait()

    def _send_in_turn(self, key: Key, push: Call) -> None:
        with self._lock:
            turn = self._turns[push] = threading.Event()
            line = self._lines.setdefault(key, deque())
            line.append(push)
            is_first = len(line) == 1
        if not is_first:
            turn.wait()
        if push.outcome is None:
            with self._lock:
                batch = next_batch(line)
            self._transport.run(send_batch(self._api, batch))

    def _leave(self, key: Key, push: Call) -> None:
        """This also runs if the caller is interrupted, as by `gevent.Timeout`. The next caller then sends the rest again."""
        with self._lock:
            line = self._lines.get(key, deque())
            if line and line[0] is push:
                if push.outcome is None:
                    line.popleft()
                for finished in remove_finished(line):
                    self._turns[finished].set()
                if line:
                    self._turns[line[0]].set()
                else:
                    del self._lines[key]
            elif push in line:
                line.remove(push)
            for released in self._order.leave(push):
                self._turns[released].set()
            self._turns.pop(push, None)
