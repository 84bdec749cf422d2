"""JSON on the wire. A value that JSON would lose is refused, and a payload that Python cannot parse affects only its own job."""

import dataclasses
import json
import math
import re
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

Json = dict[str, Any]
# This stays below the 1 MiB that many proxies allow. A single entry may be larger.
BATCH_BYTES = 256 * 1024
TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"|[][{},:]')
# The fields of a message lie within the response, its list of messages, and the message.
MESSAGE_DEPTH = 3
MASK = "*" * 10


class Unreadable(NamedTuple):
    """Stands for a payload that the parser refused."""

    reason: str


def fitting(entries: Iterable[str]) -> int:
    """How many of the first entries share one request."""
    count = size = 0
    for entry in entries:
        size += len(entry)
        if count and size > BATCH_BYTES:
            break
        count += 1
    return count


def decode_pop(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        popped = json.loads("".join(_quote_payloads(text)))
    for message in popped["messages"]:
        try:
            message["data"] = json.loads(message["data"])
        except (ValueError, RecursionError) as error:
            message["data"] = Unreadable(str(error))
    return popped


def _quote_payloads(text: str) -> Iterator[str]:
    """Yields a pop's response in pieces, with each payload turned into a string. It needs no recursion."""
    depth, copied, start, previous = 0, 0, 0, ""
    for match in TOKEN.finditer(text):
        token = match[0]
        if depth == MESSAGE_DEPTH and token == ":" and previous == '"data"':
            start = match.end()
        elif depth == MESSAGE_DEPTH and start and token in (",", "}"):
            yield text[copied:start] + json.dumps(text[start : match.start()])
            copied, start = match.start(), 0
        depth += (token in ("[", "{")) - (token in ("]", "}"))
        previous = token
    yield text[copied:]


def _python_values(model: Any) -> Any:
    try:
        return model.model_dump()
    except TypeError:
        # Pydantic turns a model into a dict, which a set cannot hold.
        excluded = {name for name, field in type(model).model_fields.items() if field.exclude}
        return {name: value for name, value in model if name not in excluded}


def _leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if hasattr(type(value), "model_dump"):
        value = _python_values(value)
    elif hasattr(type(value), "__dataclass_fields__"):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, dict | list | tuple | set | frozenset | deque):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _leaves(inner, f"{path}.{key}")
    else:
        yield path, value


def _plain(value: Any) -> Any:
    if hasattr(value, "model_dump"):
        dumped = value.model_dump(mode="json", by_alias=True)
        for path, leaf in _leaves(_python_values(value), type(value).__name__):
            if (
                hasattr(leaf, "get_secret_value")
                and leaf.get_secret_value()
                and any(sent in (MASK, str(leaf)) for _, sent in _leaves(dumped, ""))
            ):
                raise ValueError(f"{path} is a secret, which would arrive as asterisks; use a plain type, or a serializer that reveals it")
            if isinstance(leaf, float) and not math.isfinite(leaf):
                raise ValueError(f"{path} is {leaf}, which JSON cannot hold")
        return dumped
    if hasattr(value, "__dataclass_fields__"):
        return dataclasses.asdict(value)
    hint = "; bytes can only be a whole payload" if isinstance(value, bytes | bytearray | memoryview) else ""
    raise TypeError(f"{type(value).__name__} is not a JSON value, a dataclass or a Pydantic model{hint}")


encode = json.JSONEncoder(separators=(",", ":"), allow_nan=False, default=_plain).encode
