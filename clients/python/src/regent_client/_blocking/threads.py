import threading
from collections.abc import Callable


class Turn:
    """Wakes one thread, once for each wait. It costs much less than an `Event`, but calls of `give` must not overlap."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def give(self) -> None:
        if self._lock.locked():
            self._lock.release()

    def wait(self, seconds: float = -1) -> None:
        self._lock.acquire(timeout=seconds)


class Threads:
    """Runs each function immediately, in the thread that became idle last if there is one. The runner's lock guards its methods.

    A ThreadPoolExecutor would keep the process alive past the shutdown deadline, and refuses work once the main thread has ended.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        # Each thread has a turn, on which it waits for its next function.
        self._turns: list[Turn] = []
        self._idle: list[Turn] = []
        self._functions: dict[Turn, Callable[[], None]] = {}
        self._own = threading.local()
        self._is_closed = False

    def start(self, function: Callable[[], None]) -> None:
        if self._idle:
            self._functions[turn := self._idle.pop()] = function
            turn.give()
        else:
            self._functions[turn := Turn()] = function
            self._turns.append(turn)
            threading.Thread(target=self._serve, args=[turn], name=self._name, daemon=True).start()

    def announce_idle(self) -> None:
        """Each function calls this before it reports its end, so that its successor gets the same thread and database connection."""
        self._idle.append(self._own.turn)

    def close(self) -> None:
        self._is_closed = True
        for turn in self._turns:
            turn.give()

    def _serve(self, turn: Turn) -> None:
        self._own.turn = turn
        while function := self._functions.pop(turn, None):
            function()
            if not self._is_closed:
                turn.wait()
