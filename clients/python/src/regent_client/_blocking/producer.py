import threading
from functools import lru_cache

from .._api import Api
from .._clock import monotonic
from .._crowding import LINES_MAX, Crowding
from .._pushes import Call, KeyOrder, Line, send_batch
from .threads import Turn
from .transport import Transport

Key = tuple[str, type[Call]]


class Producer:
    """The pushes of one process. It has no thread: the caller that is first in a queue's line sends for those behind it."""

    def __init__(self, api: Api, transport: Transport) -> None:
        self._api, self._transport = api, transport
        self._lock = threading.Lock()
        self._lines: dict[Key, Line] = {}
        self._crowding = lru_cache(LINES_MAX)(lambda *_: Crowding())
        self._turns: dict[Call, Turn] = {}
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
            # A caller whose push another has sent need not compete for the lock.
            if push.names or push in self._turns:
                self._leave(key, push)
            self._callers.discard(caller)

    def _await_earlier_changes(self, push: Call) -> None:
        with self._lock:
            turn = self._turns[push] = Turn()
            is_first = self._order.enter(push)
        if not is_first:
            turn.wait()

    def _send_in_turn(self, key: Key, push: Call) -> None:
        with self._lock:
            turn = self._turns[push] = Turn()
            if key not in self._lines:
                self._lines[key] = Line(self._crowding(key[0], key[1].__name__))
            (line := self._lines[key]).join(push)
            is_first = len(line) == 1
            if not (is_first or push.may_wait):
                # The first caller may be waiting for more pushes.
                self._turns[line[0]].give()
        if not is_first:
            turn.wait()
        if push.outcome is None:
            if seconds := line.crowding.wait_seconds(monotonic()):
                turn.wait(seconds)
            with self._lock:
                batch = line.start_request()
            self._transport.run(send_batch(self._api, batch))

    def _leave(self, key: Key, push: Call) -> None:
        """This also runs if the caller is interrupted, as by `gevent.Timeout`. The next caller then sends the rest again."""
        with self._lock:
            line = self._lines.get(key)
            if line and line[0] is push:
                if push.outcome is None:
                    line.popleft()
                for finished in line.end_request():
                    self._turns.pop(finished).give()
                if line:
                    self._turns[line[0]].give()
                else:
                    del self._lines[key]
            elif line and push in line:
                line.remove(push)
                push.abandon()
            for released in self._order.leave(push):
                self._turns[released].give()
            self._turns.pop(push, None)
