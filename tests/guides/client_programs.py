"""Runs the guides' TypeScript, Python and Go examples with the packaged clients.

The blocks under a page's title are its setup. Each later section is one program, which begins with that setup. A comment
`Prints: TEXT` names a line of its output. A worker that would run until Ctrl-C is stopped once all those lines have appeared in order.
"""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import go_client
import packages
import pages
from broker import Broker

# What a page's setup has if each section completes it to a program. Other tests run the pages whose blocks form one program.
SETUPS = {"ts": "regent-client", "python": "regent_client", "go": "func main()"}
# The guides leave these imports to the reader's editor, because Go refuses one that an example does not use.
GO_PACKAGES = ("errors", "fmt", "strings", "time")
SHARES_GO_SETUP = "[the lines of the recipes](recipes.md)"
TIMEOUT_SECONDS = 120
PRINTS = re.compile(r"(?://|#) Prints: (.*)")


class Program(NamedTuple):
    name: str
    heading: str
    text: str

    def runs_until_stopped(self) -> bool:
        return len(re.findall(r"(?i)\.work\w*\(", self.text)) > len(re.findall("(?i)until_?empty", self.text))


def sections(page: str, language: str) -> dict[str, str]:
    """The code by heading. The setup comes first, even if it is empty."""
    found = {(packages.ROOT / page).read_text().partition("\n")[0].lstrip("# "): ""}
    for heading, its_language, text in pages.blocks(page):
        if its_language == language:
            found[heading] = found.get(heading, "") + text + "\n"
    return found


def programs(page: str, language: str) -> Iterator[Program]:
    (_, setup), *others = sections(page, language).items()
    if language == "go" and SHARES_GO_SETUP in (packages.ROOT / page).read_text():
        setup = next(iter(sections("docs/guides/recipes.md", language).values()))
    if SETUPS[language] in setup:
        for number, (heading, text) in enumerate(others):
            yield Program(re.sub(r"\W", "_", f"{page}_{number}"), heading, setup + text)


def install_typescript(chosen: list[Program]) -> list[Path | str]:
    """Compiles the programs with strict types."""
    home = packages.node_project("pg@8", "@types/pg@8")
    for folder in ("src", "dist"):
        shutil.rmtree(home / folder, ignore_errors=True)
    (home / "src").mkdir()
    for program in chosen:
        (home / f"src/{program.name}.ts").write_text(program.text)
    # A section need not use everything in the setup.
    packages.call("npm", "run", "build", "--", "--noUnusedLocals", "false", cwd=home)
    return ["node", home / "dist"]


def install_python(_: list[Program]) -> list[Path | str]:
    return [packages.python("psycopg[binary]==3.3.11", "pytest==9.2.0")]


def with_imports(text: str) -> str:
    missing = [name for name in GO_PACKAGES if re.search(rf"\b{name}\.[A-Z]", text) and f'\t"{name}"\n' not in text]
    return text.replace("import (\n", "".join(f'import "{name}"\n' for name in missing) + "import (\n", 1).rstrip() + "\n"


def install_go(chosen: list[Program]) -> list[Path | str]:
    """Builds all programs with one command, in the workspace of the client's tests, so that both share the compiled packages."""
    home = go_client.workspace() / "src/guides"
    shutil.rmtree(home, ignore_errors=True)
    for program in chosen:
        (home / program.name).mkdir(parents=True)
        (home / program.name / "main.go").write_text(with_imports(program.text))
        go_client.use_current_defaults(home / program.name, "main")
    # This file only sets the language version.
    (home / "go.mod").write_text(f"module guides\n\ngo {go_client.NEEDED}\n")
    go_client.check_format(home)
    go_client.go_with_drivers("build", "-ldflags=-s -w", "-o", f"{home}/bin/", "./...", package="guides")
    return [home / "bin"]


def install(chosen: list[str]) -> dict[str, list[Path | str]]:
    """Installs the clients that the pages use. Returns each language's interpreter, or the folder of its compiled programs, or both."""
    installers = {"ts": install_typescript, "python": install_python, "go": install_go}
    found = {language: [program for page in chosen for program in programs(page, language)] for language in SETUPS}
    return {language: installer(found[language]) for language, installer in installers.items() if found[language]}


def command(program: Program, language: str, installed: list[Path | str], folder: Path) -> list[Path | str]:
    if language == "ts":
        return [installed[0], f"{installed[1]}/{program.name}.js"]
    if language == "go":
        return [f"{installed[0]}/{program.name}"]
    (file := folder / f"{program.name}.py").write_text(program.text)
    return [*installed, "-m", "pytest", "-q", file] if "def test_" in program.text else [*installed, file]


def missing_lines(program: Program, output: Path) -> list[str]:
    printed = iter(output.read_text(errors="replace").splitlines())
    return [line for line in PRINTS.findall(program.text) if line not in printed]


def exported(page: str, broker: Broker, before: str) -> dict[str, str]:
    """The variables that the setup exports in the shell, such as tokens."""
    setup = next(iter(sections(page, "sh").values()))
    if not setup.startswith("export "):
        return {}
    script = f'regent() {{ "$0" "$@"; }}\n{before}\n{setup}env -0'
    output = subprocess.check_output(["bash", "-ec", script, broker.binary], env={"PATH": os.environ["PATH"]}, text=True)
    return dict(entry.split("=", 1) for entry in output.split("\0") if entry)


def failures(page: str, language: str, installed: list[Path | str], broker: Broker, before: str) -> Iterator[str]:
    password = (broker.data_dir / "postgres.password").read_text().strip()
    database = f"postgres://regent:{password}@127.0.0.1:{broker.postmaster()[1]}/regent?sslmode=disable"
    variables = {"PATH": os.environ["PATH"], "REGENT_URL": broker.url, "DATABASE_URL": database, "PYTHONUNBUFFERED": "1"}
    variables |= {"GORACE": "atexit_sleep_ms=0", **exported(page, broker, before)}
    if tables := next(iter(sections(page, "sql").values())):
        packages.call("psql", "-X", database, "--command", tables)
    for program in programs(page, language):
        output, deadline = broker.run_dir / f"{program.name}.output", time.monotonic() + TIMEOUT_SECONDS
        with output.open("w") as file:
            arguments = command(program, language, installed, broker.run_dir)
            process = subprocess.Popen(arguments, cwd=broker.run_dir, env=variables, stdout=file, stderr=file)
        try:
            if program.runs_until_stopped():
                while missing_lines(program, output) and process.poll() is None and time.monotonic() < deadline:
                    time.sleep(0.05)
                process.terminate()
            process.wait(TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            pass
        finally:
            process.kill()
        missing = missing_lines(program, output)
        if process.wait() or missing:
            yield f"{program.heading}, {language}: exit code {process.returncode}, missing lines {missing}\n{output.read_text()}"
