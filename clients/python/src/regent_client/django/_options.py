"""The `OPTIONS` of a backend in the setting `TASKS`."""

from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec
from typing import Any, NamedTuple

from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections

from .._client import ClientOptions


class Options(NamedTuple):
    database: str = DEFAULT_DB_ALIAS
    ignore_other_databases: bool = False
    push: str = "sql"
    modules: Sequence[str] = ()
    client: Mapping[str, Any] = {}
    queue_options: Mapping[str, Mapping[str, Any]] = {}


def read(alias: str, params: Mapping[str, Any]) -> Options:
    given, known = params.get("OPTIONS", {}), [name.upper() for name in Options._fields]
    if unknown := given.keys() - set(known):
        raise ImproperlyConfigured(f"TASKS[{alias!r}] has the unknown option {min(unknown)}; Regent's backend takes {', '.join(known)}")
    options = Options(**{name.lower(): value for name, value in given.items() if value is not None})
    options = options._replace(push=str(options.push).strip().lower())
    queues, declared = params.get("QUEUES", ["default"]), options.queue_options
    for name, is_valid, expected in (
        ("QUEUES", _are_names(queues), "a list of queue names"),
        ("DATABASE", options.database in connections, "an alias in DATABASES"),
        ("IGNORE_OTHER_DATABASES", isinstance(options.ignore_other_databases, bool), "True or False"),
        ("PUSH", options.push in ("sql", "http"), "'sql' or 'http'"),
        ("MODULES", _are_names(options.modules), "a list of module names"),
        ("CLIENT", isinstance(options.client, Mapping), "a dictionary of arguments for Regent, such as url"),
        (
            "QUEUE_OPTIONS",
            isinstance(declared, Mapping) and all(isinstance(one, Mapping) and (not queues or q in queues) for q, one in declared.items()),
            "a dictionary from names in QUEUES to their options",
        ),
    ):
        if not is_valid:
            raise ImproperlyConfigured(f"{name} of TASKS[{alias!r}] must be {expected}")
    return options


def check(alias: str, options: Options) -> Iterator[checks.Error]:
    known = ["url", *ClientOptions.__annotations__]
    for name in options.client:
        if name not in known:
            hint = f"The client takes {', '.join(known)}."
            yield checks.Error(f"CLIENT of TASKS[{alias!r}] has the unknown option {name!r}.", hint, id="regent_client.E001")
    for name in options.modules:
        if not _exists(name):
            yield checks.Error(f"MODULES of TASKS[{alias!r}] names {name!r}, which cannot be found.", id="regent_client.E002")


def _exists(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except (ImportError, ValueError):
        return False


def _are_names(value: object) -> bool:
    return isinstance(value, list | tuple | set | frozenset) and all(isinstance(name, str) and name for name in value)
