"""Compares the schema of an upgraded database with that of a fresh one."""

import difflib
import functools
import pathlib
import re

from stand import Stand

# pg_dump puts this comment before each object.
HEADING = re.compile(r"^--\n-- Name: (.*); Schema: .*\n--\n", re.MULTILINE)
# The grants that a recording has given to its application's role, and the lines with a random key that pg_dump adds for psql.
IGNORED = re.compile(r"GRANT .* TO shop;|\\(un)?restrict \w+|")
Schema = dict[str, list[str]]


def objects(stand: Stand) -> Schema:
    """The definition of each object in the schema `queen`. An object's grants count as another object."""
    _, *parts = HEADING.split(stand.client("pg_dump", "--schema-only", "--schema=queen"))
    found: Schema = {}
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        statements = text.partition("--\n-- PostgreSQL database dump complete")[0]
        found.setdefault(name, []).extend(line for line in statements.splitlines() if not IGNORED.fullmatch(line))
    return found


@functools.cache
def fresh(binary: pathlib.Path) -> tuple[Schema, Schema]:
    """The schema of a fresh database, and that of its restored dump. A restore can change the parentheses of an expression."""
    with Stand(binary) as created, Stand(binary) as restored:
        created.start_broker()
        created.dump(dump := created.site.dir / "fresh.dump")
        restored.client("pg_restore", "--exit-on-error", dump)
        schemas = objects(created), objects(restored)
    assert "migrations; Type: TABLE" in schemas[0], f"the output of pg_dump was not understood: {list(schemas[0])}"
    return schemas


def check(stand: Stand, release: str) -> None:
    """Call this as soon as the broker is healthy, because an upgrade must leave no change of the schema for later."""
    upgraded = objects(stand)
    created, restored = fresh(stand.binary)
    differences: list[str] = []
    for name in sorted(upgraded.keys() | created.keys()):
        found, expected = upgraded.get(name, []), created.get(name, [])
        if found != restored.get(name, []):
            differences += difflib.unified_diff(expected, found, f"fresh {name}", f"upgraded {name}", lineterm="")
    if differences:
        raise SystemExit(f"the upgraded database of release {release} differs from a fresh one:\n" + "\n".join(differences))
