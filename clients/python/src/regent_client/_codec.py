import base64
import inspect
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ._json import Unreadable
from ._message import ENCODING, Bytes, T
from ._payload import checked, parse

Parse = Callable[[Any], T]
Dump = Callable[[T], object]


@dataclass(frozen=True)
class Codec:
    """Converts between JSON and the payloads of a queue, with the application's functions or else by the payload type."""

    kind: Any = None
    parse: Callable[[Any], Any] | None = None
    dump: Callable[[Any], Any] | None = None

    def __post_init__(self) -> None:
        for name, function in (("parse", self.parse), ("dump", self.dump)):
            if function is not None and (not callable(function) or inspect.iscoroutinefunction(function)):
                raise TypeError(f"{name} must be a function that converts a payload without await, not {function!r}")

    def read(self, data: Any, encoding: str | None = None) -> Any:
        if isinstance(data, Unreadable):
            raise ValueError(f"Python cannot parse the payload: {data.reason}")
        if encoding is not None:
            data = _bytes_of(data, encoding)
        elif self.kind is bytes and not self.parse:
            raise TypeError(f"the payload must be bytes, but its message lacks the header {ENCODING}")
        return self.parse(data) if self.parse else parse(self.kind, data)

    def write(self, value: Any) -> Any:
        if self.dump:
            return self.dump(value)
        if self.kind is bytes and not isinstance(value, Bytes):
            raise TypeError(f"the payload must be bytes, not {type(value).__name__}")
        # The check predicts what the payload type makes of the JSON. Without a type, a model may be meant only for other languages.
        return value if self.kind is None or self.parse else checked(self.kind, value)


def _bytes_of(data: object, encoding: str) -> bytes:
    if encoding != "base64":
        raise ValueError(f"the header {ENCODING} must be base64, not {encoding!r}")
    if isinstance(data, str) and len(data) % 4 == 0:
        with suppress(ValueError):
            return base64.b64decode(data, validate=True)
    raise ValueError(f"the message has the header {ENCODING}, but its payload is not a string in standard base64 with padding")
