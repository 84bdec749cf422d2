"""The names that programs depend on, read from a broker as a user would read them. Each is one line of text.

Fields and label values have the form `owner: member`. To keep the recording small, a file lists all members of one owner on one line.
"""

import functools
import re
import subprocess
import urllib.request

import sqs

# The functions and procedures that the manual shows or the clients call. All others are internal.
PUBLIC_FUNCTIONS = (
    "ack ack_offset ack_offsets caller_tenant cancel_timer delete_traces grant_ack grant_push interface_version push push_many "
    "require_tenant"
).split()
# One line for each number of arguments that a function can be called with, so that adding an optional argument is no break.
FUNCTIONS = f"""
SELECT format('function %s(%s) returns %s', proname,
              (SELECT string_agg(concat_ws(' ', proargnames[n], format_type(proargtypes[n - 1], NULL)), ', ' ORDER BY n)
                 FROM generate_series(1, given) AS n),
              coalesce(pg_get_function_result(oid), 'nothing'))
  FROM pg_proc, generate_series(pronargs - pronargdefaults, pronargs::int) AS given
 WHERE pronamespace = 'queen'::regnamespace AND proname = ANY (ARRAY{PUBLIC_FUNCTIONS})"""

# The values of these labels depend on the data, the traffic or the build, or are the bounds of a histogram.
OPEN_LABELS = {"queue", "group", "version", "holder", "fix", "statement", "le"}


def write(names, path):
    members = {}
    for name in sorted(names):
        owner, _, member = name.partition(": ")
        members.setdefault(owner, []).extend([member] if member else [])
    path.write_text("".join(f"{owner}: {', '.join(listed)}\n" if listed else f"{owner}\n" for owner, listed in members.items()))


def read(path):
    names = set()
    for line in path.read_text().splitlines():
        owner, _, listed = line.partition(": ")
        names |= {f"{owner}: {member}" for member in listed.split(", ")} if listed else {owner}
    return names


def of(stand):
    # The SQS requests come first, because they add metrics.
    found = sqs.names(stand)
    return found | commands(stand.binary) | routes(stand) | metrics(stand) | set(stand.sql(FUNCTIONS))


def help_text(binary, *arguments):
    return subprocess.run([binary, *arguments], check=True, stdout=subprocess.PIPE, text=True, env={}).stdout


def options(text, command):
    found = set()
    for short, long in re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)", text, re.MULTILINE):
        found |= {" ".join(["flag", *command, flag]) for flag in (short, long) if flag}
    for names in re.findall(r"\[env:([^]=]*)", text):
        found |= {f"variable {name}" for name in re.findall(r"\w+", names)}
    # A command sets these for the programs that it runs.
    return found | {f"variable {name}" for name in re.findall(r"\bREGENT_(?:MESSAGE|MOVE)_[A-Z]+", text)}


def subcommands(binary, command):
    text = help_text(binary, "help", *command)
    found = options(text, command) if command else set()
    listing = re.search(r"^Commands:\n(.*?)(?:\n\n|\Z)", text, re.MULTILINE | re.DOTALL)
    for name in re.findall(r"^  ([a-z][\w-]*)", listing[1], re.MULTILINE) if listing else []:
        found.add(" ".join(["command", *command, name]))
        if name != "help":
            found |= subcommands(binary, [*command, name])
    return found


@functools.cache
def commands(binary):
    return options(help_text(binary, "--help-all"), []) | subcommands(binary, [])


def json_fields(document, node, prefix="", references=()):
    """The paths of all JSON fields in a body or schema of the OpenAPI document, however that schema is divided into components."""
    if not isinstance(node, dict) or node.get("$ref") in references:
        return
    if "$ref" in node:
        target = document
        for key in node["$ref"].split("/")[1:]:
            target = target[key]
        yield from json_fields(document, target, prefix, (*references, node["$ref"]))
    for name, schema in node.get("properties", {}).items():
        yield prefix + name
        yield from json_fields(document, schema, f"{prefix}{name}.", references)
    yield from json_fields(document, node.get("additionalProperties"), f"{prefix}*.", references)
    parts = [node.get("items"), *(media.get("schema") for media in node.get("content", {}).values())]
    for part in (*parts, *node.get("allOf", []), *node.get("anyOf", []), *node.get("oneOf", [])):
        yield from json_fields(document, part, prefix, references)


def routes(stand):
    document = stand.openapi()
    found = set()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            # The name of a path parameter is not on the wire.
            route = f"route {method.upper()} {re.sub('{[^}]*}', '{}', path)}"
            found.add(route)
            found |= {f"{route} ?{each['name']}" for each in operation.get("parameters", []) if each.get("in") == "query"}
            bodies = [("response" if status < "4" else "error", body) for status, body in operation.get("responses", {}).items()]
            for role, body in (("request", operation.get("requestBody")), *bodies):
                found |= {f"{route} {role}: {field}" for field in json_fields(document, body)}
    return found


def metrics(stand):
    with urllib.request.urlopen(f"http://127.0.0.1:{stand.port}/metrics/prometheus", timeout=30) as response:
        text = response.read().decode()
    found = set()
    for name, series in re.findall(r"^# TYPE (\S+).*\n((?:[^#].*\n)*)", text, re.MULTILINE):
        found.add(f"metric {name}")
        for label, value in re.findall(r'(\w+)="([^"]*)"', series):
            found.add(f"metric {name} {label}" if label in OPEN_LABELS else f"metric {name} {label}: {value}")
    return found
