"""The names that programs depend on, read from a broker as a user would read them. Each is one line of text."""

import re
import subprocess
import urllib.request

from stand import request

# One line for each number of arguments that a function can be called with, so that adding an optional argument is no break.
FUNCTIONS = """
SELECT format('function %s(%s) returns %s', proname,
              (SELECT string_agg(concat_ws(' ', proargnames[n], format_type(proargtypes[n - 1], NULL)), ', ' ORDER BY n)
                 FROM generate_series(1, given) AS n),
              coalesce(pg_get_function_result(oid), 'nothing'))
  FROM pg_proc, generate_series(pronargs - pronargdefaults, pronargs::int) AS given
 WHERE pronamespace = 'queen'::regnamespace AND prorettype <> 'trigger'::regtype"""


def of(stand):
    return commands(stand.binary) | routes(stand) | metrics(stand) | set(stand.sql(FUNCTIONS))


def help_text(binary, *arguments):
    """The output of a help option, or nothing if this version does not have the option."""
    ran = subprocess.run([binary, *arguments], capture_output=True, text=True, env={})
    return ran.stdout if ran.returncode == 0 else ""


def options(text, command):
    found = set()
    for short, long in re.findall(r"^ {2,6}(?:(-\w), )?(--[\w-]+)", text, re.MULTILINE):
        found |= {" ".join(["flag", *command, flag]) for flag in (short, long) if flag}
    for names in re.findall(r"\[env:([^]=]*)", text):
        found |= {f"variable {name}" for name in re.findall(r"\w+", names)}
    return found


def subcommands(binary, command):
    text = help_text(binary, "help", *command)
    found = options(text, command) if command else set()
    listing = re.search(r"^Commands:\n(.*?)(?:\n\n|\Z)", text, re.MULTILINE | re.DOTALL)
    for name in re.findall(r"^  ([a-z][\w-]*)", listing[1], re.MULTILINE) if listing else []:
        found.add(" ".join(["command", *command, name]))
        if name != "help":
            found |= subcommands(binary, [*command, name])
    return found


def commands(binary):
    return options(help_text(binary, "--help-all") or help_text(binary, "--help"), []) | subcommands(binary, [])


def routes(stand):
    _, document = request(stand.port, "GET", "/openapi.json")
    found = set()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            # The name of a path parameter is not on the wire.
            route = f"route {method.upper()} {re.sub('{[^}]*}', '{}', path)}"
            found.add(route)
            found |= {f"{route} ?{each['name']}" for each in operation.get("parameters", []) if each.get("in") == "query"}
    return found


def metrics(stand):
    with urllib.request.urlopen(f"http://127.0.0.1:{stand.port}/metrics/prometheus", timeout=30) as response:
        return {f"metric {name}" for name in re.findall(r"^# TYPE (\S+)", response.read().decode(), re.MULTILINE)}
