"""The job libraries of load-tests/clients. The programs in client-programs/ hold their settings."""

from typing import NamedTuple

NODE, PYTHON = "Node.js", "Python"
# What is on disk when the library reports success.
REGENT_DURABILITY = "Pushes and completions"
EVERY_CHANGE = "Pushes, claims and completions"


class Library(NamedTuple):
    # `{}` stands for the version.
    name: str
    language: str
    durability: str = EVERY_CHANGE
    # The requirement for npm or pip, which Regent's clients do not have.
    package: str = ""
    # A slow library gets fewer jobs, so that all rounds fit into minutes.
    jobs_divisor: int = 1
    joins_transactions: bool = True
    pushes_batches: bool = True
    # The `appendfsync` of its Redis server.
    redis_flush: str = ""

    @property
    def title(self) -> str:
        return self.name.format(self.package.replace("==", "@").rpartition("@")[2])


PG_BOSS = Library("pg-boss {}", NODE, package="pg-boss@12.45.0")
BULLMQ = Library("BullMQ {}", NODE, package="bullmq@6.9.14", joins_transactions=False)
LIBRARIES = {
    "regent-node": Library("Regent, TypeScript", NODE, REGENT_DURABILITY),
    "graphile-worker": Library("Graphile Worker {}", NODE, package="graphile-worker@0.18.1"),
    "pg-boss": PG_BOSS,
    "pg-boss-notified": PG_BOSS._replace(name="pg-boss {} with notifications", pushes_batches=False),
    "bullmq-postgres": BULLMQ._replace(name="BullMQ {} on PostgreSQL", jobs_divisor=5),
    "bullmq-redis-always": BULLMQ._replace(name="BullMQ {} on Redis, `appendfsync always`", jobs_divisor=2, redis_flush="always"),
    "bullmq-redis-everysec": BULLMQ._replace(
        name="BullMQ {} on Redis, `appendfsync everysec`", durability="Nothing until a second later", jobs_divisor=2, redis_flush="everysec"
    ),
    "regent-asyncio": Library("Regent, Python with asyncio", PYTHON, REGENT_DURABILITY),
    "regent-blocking": Library("Regent, blocking Python", PYTHON, REGENT_DURABILITY, joins_transactions=False),
    "pgqueuer": Library("PGQueuer {}", PYTHON, f"{EVERY_CHANGE}, but not its log", "pgqueuer==2.5.0"),
    "procrastinate": Library("Procrastinate {}", PYTHON, package="procrastinate==3.12.0", jobs_divisor=20),
}
DRIVERS = {NODE: ["pg@8", "ioredis@6"], PYTHON: ["asyncpg~=0.32", "psycopg[binary]==3.3.11", "uvloop~=0.24"]}


def requirements(language: str) -> list[str]:
    return sorted({each.package for each in LIBRARIES.values() if each.language == language and each.package}) + DRIVERS[language]
