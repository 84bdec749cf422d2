"""Gives each option one plain form. A URL, JSON and a database driver would each encode an enum or a number in their own way."""

import json
import re
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

from ._json import encode

Name = str | int | UUID | Enum
# Any other text is refused, because one such as "false", from an environment variable, would turn the option on.
TRUE_TEXTS = ("true", "1", "yes", "on")
SURROGATE = re.compile("[\ud800-\udfff]")


def plain(value: Any) -> Any:
    """Replaces a member of an enum by its value, and a subclass of `str` by its content."""
    value = value.value if isinstance(value, Enum) else value
    return str.__str__(value) if isinstance(value, str) else value


def text(option: str, value: object) -> str:
    if type(value) is str and value.isascii():
        return value
    if isinstance(value := plain(value), str | UUID):
        if SURROGATE.search(str(value)):
            raise ValueError(f"{option} must be valid Unicode, not {value!r}")
        return str(value)
    if type(value) is int:
        return str(value)
    if isinstance(value, int | float | list | tuple | dict) or hasattr(value, "model_dump") or hasattr(value, "__dataclass_fields__"):
        with suppress(TypeError, ValueError):
            decoded = json.loads(encode(value), parse_float=Decimal)
            return decoded if isinstance(decoded, str) else _jsonb_text(decoded)
    raise TypeError(f"{option} must be a string, a number, a UUID or a member of an enum, not {value!r}")


def _jsonb_text(value: object) -> str:
    """The text that PostgreSQL writes for a JSON value. Earlier releases left the conversion to it, and partitions keep their names."""
    if isinstance(value, dict):
        keys = sorted(value, key=lambda key: (len(key.encode()), key.encode()))
        return "{" + ", ".join(f"{_jsonb_text(key)}: {_jsonb_text(value[key])}" for key in keys) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_jsonb_text, value))}]"
    return format(value or abs(value), "f") if isinstance(value, Decimal) else json.dumps(value, ensure_ascii=False)


def switch(option: str, value: object) -> bool:
    if isinstance(value := plain(value), str) and value and value.strip().lower() not in TRUE_TEXTS:
        raise ValueError(f"{option} must be True or False, not {value!r}")
    return bool(value)
