"""Tells PostgreSQL for which tenant the client acts, so that it can refuse a connection of another one."""

import base64
import json
import re
from collections.abc import Callable, Iterator, Mapping

UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class ClientTenant:
    def __init__(self, headers: Mapping[str, str], token: str | Callable[[], str] | None) -> None:
        self._header = next((str(value).strip() for name, value in headers.items() if name.lower() == "x-queen-tenant"), "")
        self._token = token or headers.get("Authorization")
        self._description: str | None = None

    def describe(self) -> str:
        """The argument of `queen.require_tenant`, or an empty string if the client names no tenant.

        A client serves one tenant, so one token of a function is enough. Later pushes then do not depend on that function.
        """
        if self._description is None:
            claims = dict(_uuids(_claims(self._token() if callable(self._token) else self._token), ""))
            self._description = json.dumps({"tenant": self._header or None, "claims": claims}) if self._header or claims else ""
        return self._description


def _claims(token: str | None) -> object:
    if token and not isinstance(token, str):
        raise TypeError(f"token must be a string, or a function that returns one without await, not {type(token).__name__}")
    try:
        return json.loads(base64.urlsafe_b64decode((token or "").split(".")[1] + "=="))
    except (IndexError, ValueError):
        # A gateway may use tokens of another format.
        return None


def _uuids(value: object, path: str) -> Iterator[tuple[str, str]]:
    """Only the broker's settings say which claim is the tenant. Claims that cannot be one stay out of the database's log."""
    if isinstance(value, str) and UUID.fullmatch(value):
        yield path, value
    elif isinstance(value, dict):
        for name, inner in value.items():
            yield from _uuids(inner, f"{path}.{name}" if path else name)
