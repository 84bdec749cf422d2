"""Installs the clients of the checkout or of a release, and lists their public names.

A release's folder `clients` holds its packages, because a checkout may lack the history from which to build them. The drivers and the
compiler come from the installations of `tests/clients/run`. Everything stays in that script's cache folder.
"""

import dataclasses
import functools
import pathlib
import runpy
import shutil
import subprocess
import sys

import interface
from stand import HERE, ROOT

PROGRAMS = HERE / "programs"
sys.path.append(str(ROOT / "tests/clients"))
# The script names the drivers that it installs. With the same names, this module finds those installations.
SUITE = runpy.run_path(str(ROOT / "tests/clients/run"))
environment, go_client, packages = SUITE["environment"], SUITE["go_client"], SUITE["packages"]


@dataclasses.dataclass
class Clients:
    name: str
    python: pathlib.Path
    # The folder from which Node.js finds the client. Its `dist` holds the compiled programs.
    node: pathlib.Path
    # The folder of the compiled Go programs.
    go: pathlib.Path


def relative(*paths):
    return [str(path.relative_to(ROOT)) for path in paths]


def go_programs(name, install_client):
    """Compiles the Go programs against the client that `install_client` puts into a folder. Go's own cache avoids repeated work."""
    home = environment.home_of("compatibility-go", [name])
    shutil.rmtree(home / "src", ignore_errors=True)
    install_client(home / "src" / go_client.MODULE)
    shutil.copytree(PROGRAMS, home / "src/programs")
    for source in home.glob("src/programs/*/*/go/*"):
        go_client.use_current_defaults(source, "main")
        program = home / source.parents[1].relative_to(home / "src/programs") / source.name
        go_client.go("build", "-o", program, cwd=source, GO111MODULE="off", GOPATH=f"{home}:{go_client.DEBIAN_SOURCES}")
    return home


@functools.cache
def current():
    """Fails if the TypeScript programs do not compile with the types of the current client."""
    project, python = packages.node_project(*SUITE["NODE_DRIVERS"]), packages.python(*SUITE["PYTHON_DRIVERS"])
    home = environment.home_of("compatibility", [str(project), str(python)])

    def compile_programs():
        for stale in ("src", "dist"):
            shutil.rmtree(home / stale, ignore_errors=True)
        shutil.copytree(PROGRAMS, home / "src", ignore=shutil.ignore_patterns("*.py"))
        shutil.copy(HERE / "typescript_names.mjs", home)
        (home / "package.json").write_text('{"type": "module"}')
        (home / "node_modules").unlink(missing_ok=True)
        (home / "node_modules").symlink_to(project / "node_modules")
        options = "--strict --skipLibCheck --target es2025 --lib es2025 --types node --module nodenext --rootDir src --outDir dist".split()
        packages.call("node_modules/.bin/tsc", *options, *home.glob("src/**/*.ts"), cwd=home)

    packages.refresh(home, ["clients/typescript", *relative(PROGRAMS, HERE / "typescript_names.mjs")], compile_programs)
    return Clients("current", python, home, go_programs("current", functools.partial(packages.copy, "clients/go")))


def released(release):
    """The release's packages hide the current ones, and share all other packages with them."""
    shared, folder = current(), release / "clients"
    # Node.js also searches the parent folder for packages.
    home = shared.node / release.name
    home.mkdir(exist_ok=True)
    python = home / "venv/bin/python"

    def install():
        packages.call(sys.executable, "-m", "venv", "--clear", "--without-pip", home / "venv")
        (own,), (others,) = (program.parents[1].glob("lib/*/site-packages") for program in (python, shared.python))
        (own / "shared.pth").write_text(str(others))
        # The first call adds any dependency that the current client no longer has. It skips the wheel if the versions are equal.
        for options in ((), ("--no-deps", "--ignore-installed")):
            packages.call(python, "-m", "pip", "install", "--disable-pip-version-check", *options, *folder.glob("*.whl"))
        (home / "package.json").write_text('{"type": "module"}')
        shutil.rmtree(home / "node_modules", ignore_errors=True)
        packages.call("npm", "install", "--no-save", "--ignore-scripts", *packages.NPM_FLAGS, *folder.glob("*.tgz"), cwd=home)
        shutil.copytree(shared.node / "dist", home / "dist", dirs_exist_ok=True)

    packages.refresh(home, ["clients/python", *relative(PROGRAMS, folder)], install)
    go = go_programs(release.name, functools.partial(shutil.unpack_archive, folder / "regent-go.tar.gz"))
    return Clients(release.name, python, home, go)


@functools.cache
def names():
    """The public names of the current clients."""
    commands = [current().python, HERE / "python_names.py"], ["node", current().node / "typescript_names.mjs", packages.npm_package()]
    listings = [subprocess.check_output(command, text=True) for command in commands]
    listings.append(go_client.go("run", HERE / "go_names.go", cwd=ROOT / "clients/go", CGO_ENABLED="0", GOFLAGS=""))
    return {line for listing in listings for line in listing.splitlines()}


def record(commit, folder):
    """Saves the packages and names of the checkout's clients, which must be those of the release."""
    if subprocess.run(["git", "diff", "--quiet", commit, "--", "clients"], cwd=ROOT).returncode:
        raise SystemExit(f"the folder clients differs from that of the commit {commit}")
    folder.mkdir()
    (wheel,) = current().python.parents[1].glob("repository/*.whl")
    shutil.copy(wheel, folder)
    shutil.copy(packages.npm_package(), folder / "regent-client.tgz")
    packages.call("git", "archive", "--output", folder / "regent-go.tar.gz", f"{commit}:clients/go", cwd=ROOT)
    interface.write(names(), folder / "names.txt")
