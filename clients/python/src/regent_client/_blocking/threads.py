import queue
import threading
from collections.abc import Callable


class Threads:
    """Runs each function immediately, in a reused thread if one is idle.

    A ThreadPoolExecutor would keep the process alive past the shutdown deadline, and refuses work once the main thread has ended.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._functions: queue.Queue[Callable[[], None] | None] = queue.Queue()
        self._idle = threading.Semaphore(0)

    def start(self, function: Callable[[], None]) -> None:
        if not self._idle.acquire(blocking=False):
            threading.Thread(target=self._serve, name=self._name, daemon=True).start()
        self._functions.put(function)

    def announce_idle(self) -> None:
        """Each function calls this before it reports its end, so that its successor gets the same thread and database connection."""
        self._idle.release()

    def close(self) -> None:
        self._functions.put(None)

    def _serve(self) -> None:
        while function := self._functions.get():
            function()
        self.close()
