"""Adjusts the requests that schemathesis generates, so that they reach stored data and do not wait for long."""

import json
import os
import zlib

import schemathesis

KNOWN: dict[str, str] = json.loads(os.environ["KNOWN_VALUES"])
# The longest waits that a request may ask for, in the unit of each field.
WAITS = {"timeout": 20, "maxWaitMs": 20, "followSeconds": 0}


def use_known_values(value: object, known: dict[str, str]) -> None:
    """Replaces the strings in fields that name stored data."""
    if isinstance(value, list):
        for item in value:
            use_known_values(item, known)
    elif isinstance(value, dict):
        for name, field in value.items():
            if isinstance(field, str) and name in known:
                value[name] = known[name]
            else:
                use_known_values(field, known)


def shorten_waits(fields: dict[str, object]) -> None:
    for name, longest in WAITS.items():
        text = str(fields.get(name))
        if isinstance(fields.get(name), list) or (text.isascii() and text.isdigit() and int(text) > longest):
            fields[name] = longest


@schemathesis.hook
def before_call(_context: schemathesis.HookContext, case: schemathesis.Case, _arguments: dict[str, object]) -> None:
    parts = [case.path_parameters, case.query, case.body]
    # The choice depends only on the request, so that schemathesis can repeat and shrink a failure.
    if zlib.crc32(ascii(parts).encode()) % 2 == 0:
        has_partition_id = "{partition}/{transaction}" in case.path
        use_known_values(parts, {**KNOWN, "partition": KNOWN["partitionId"]} if has_partition_id else KNOWN)
    if case.path.startswith("/api/v1/pop"):
        case.query = {"timeout": WAITS["timeout"], **(case.query or {})}
    for fields in (case.query, case.body):
        if isinstance(fields, dict):
            shorten_waits(fields)
