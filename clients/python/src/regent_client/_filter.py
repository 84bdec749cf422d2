"""A consumer group's filter on headers."""

from collections.abc import Collection, Mapping

from ._api import Api, Steps, path_segment, read_object
from ._errors import RequestError
from ._json import encode
from ._values import Name, text

Filter = Mapping[str, Name | Collection[Name]]
"""Each named header must have one of its values. A final `*` in a value matches any rest."""


def filter_text(where: Filter | None) -> str | None:
    """Converts the values as a push converts those of its headers. Returns None for no filter. The broker checks the rest."""
    if where is None:
        return None
    if not isinstance(where, Mapping):
        raise TypeError(f"where must be a dictionary such as {{'type': 'paid'}}, not {where!r}")
    texts = {text("a name in where", name): _texts(f"where[{name!r}]", given) for name, given in where.items()}
    return encode(texts) if texts else None


def _texts(option: str, given: object) -> list[str]:
    values = given if isinstance(given, Collection) and not isinstance(given, str | bytes | Mapping) else [given]
    # As JSON text, an expression such as {"$ne": "paid"} would match nothing, and the group would skip every message.
    if not all(isinstance(value, Name) for value in values):
        raise TypeError(f"{option} must be a string or a list of strings, not {given!r}")
    return [text(option, value) for value in values]


def store_filter(api: Api, queue: str, group: str, where: str | None) -> Steps[bool]:
    path = f"/api/v1/consumer-groups/{path_segment(group)}/queues/{path_segment(queue)}/filter"
    try:
        result = yield from api.send("PUT", path, f'{{"where":{where or "null"}}}', read_object("changed"))
    except RequestError as error:
        if error.code == "no_such_group":
            return False
        raise
    return bool(result["changed"])
