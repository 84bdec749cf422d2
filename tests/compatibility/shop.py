"""Runs the producers and workers in `programs`, which were written for the newest release and must work with the current code unchanged.

A shop is one producer and one worker in one language. Each producer finishes before its worker starts. They connect to PostgreSQL as the
role `shop`, with the grants that the release gave it. The modules `shop_*.py` check what the programs of one folder print and store.
"""

import concurrent.futures
import json
import os
import pathlib
import time
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from clients import PROGRAMS, Clients
from stand import Stand, same

SECONDS = 120
Command = Callable[[str], list[str | pathlib.Path]]


class Shop:
    """One producer and one worker, with queues of their own."""

    folder: ClassVar[str]
    languages: ClassVar[tuple[str, ...]] = ("python", "asyncio", "typescript")

    def __init__(self, stand: Stand, name: str, command: Command) -> None:
        self.stand, self.name, self.command = stand, name, command
        self.report = stand.site.dir / f"{name}.report"
        self.began = time.time()

    def start(self, program: str) -> None:
        variables = {
            "PATH": os.environ["PATH"],
            "REGENT_URL": f"http://127.0.0.1:{self.stand.port}",
            "DATABASE_URL": self.stand.database.replace("//postgres@", "//shop@"),
            "SHOP": self.name,
            "REPORT": str(self.report),
        }
        self.program = f"{self.name}-{program}"
        with self.file("out").open("w") as output:
            self.process = self.stand.site.spawn(self.program, self.command(program), env=variables, stdout=output)

    def file(self, extension: str) -> pathlib.Path:
        return self.stand.site.dir / f"{self.program}.{extension}"

    def finish(self) -> list[dict[str, Any]]:
        """Returns the lines that the program has printed."""
        same(self.process.wait(SECONDS), 0, "the exit status")
        return [json.loads(line) for line in self.file("out").read_text("utf-8").splitlines()]

    def check_programs(self) -> None:
        raise NotImplementedError

    def check(self) -> None:
        try:
            self.check_programs()
        except Exception as error:
            error.add_note(f"in {self.program}, whose log ends with:\n{self.file('log').read_text('utf-8')[-3000:]}")
            raise


def shops(stand: Stand, release: str, clients: Clients, kind: type[Shop]) -> list[Shop]:
    folder = pathlib.Path(release, kind.folder)
    commands: dict[str, Command] = {
        "python": lambda program: [clients.python, PROGRAMS / folder / f"{program}.py"],
        "asyncio": lambda program: [clients.python, PROGRAMS / folder / f"async_{program}.py"],
        "typescript": lambda program: ["node", clients.node / "dist" / folder / f"{program}.js"],
        "go": lambda program: [clients.go / folder / program],
    }
    return [kind(stand, f"{kind.folder}-{clients.name}-{language}", commands[language]) for language in kind.languages]


def check(stand: Stand, release: str, installations: Sequence[Clients], kinds: Sequence[type[Shop]]) -> None:
    same(sorted(kind.folder for kind in kinds), sorted(path.name for path in (PROGRAMS / release).iterdir()), "the folders that run")
    stand.sql(
        """ALTER ROLE shop LOGIN;
           CREATE TABLE payments (shop text, run int);
           CREATE TABLE clicks (shop text, click int);
           GRANT INSERT ON payments, clicks TO shop"""
    )
    for kind in kinds:
        everyone = [shop for clients in installations for shop in shops(stand, release, clients, kind)]
        # The workers mostly wait, such as for the renewal of a lease.
        with concurrent.futures.ThreadPoolExecutor(len(everyone)) as threads:
            list(threads.map(Shop.check, everyone))
