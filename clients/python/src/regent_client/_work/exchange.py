from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from .._api import Steps


@dataclass(eq=False)
class Exchange:
    """A request that a worker wants to have sent in the background."""

    steps: Steps[Any]
    # Receives the result or the exception, and the time.
    done: Callable[[Any, float], None]
    # The sender sets this.
    cancel: Callable[[], object] = lambda: None
