"""Names and formats that the tables share."""

from .results import Setup

TIE = "†"
NO_FIGURES = "There are no current figures for this scenario."
DURABLE = {
    "regent": "Regent",
    "nats-safe": "NATS JetStream",
    "rabbitmq-safe": "RabbitMQ quorum queue",
    "table-safe": "`SKIP LOCKED` table",
}
NON_DURABLE = ("nats-fast", "rabbitmq-fast", "table-fast")
PEERS = DURABLE | {"sqs": "Regent through SQS"}
CLIENTS = {"typescript": "TypeScript", "go": "Go"}
TRAFFIC = {
    "devices": "Pushes of 100 to 100 partitions",
    "dense": "Pushes of 100 to one partition",
    "ordinary": "Pushes of 10 to one partition",
    "single": "No batching",
}
JOBS = {"jobs10": "Jobs in batches of 10", "jobs1": "Single jobs"}
LOADS = {language: f"{name} client" for language, name in CLIENTS.items()} | TRAFFIC | JOBS
EVENT_RATES = (300, 2_000)
PROGRAMS = {"regent": "Regent", "postgres": "PostgreSQL", "nats": "NATS", "redis": "Redis", "node": "Node.js", "python": "Python"}
SECONDS_PER_DAY = 86_400


def number(value: float) -> str:
    """Rounds to at most three significant digits, because further digits are noise."""
    return f"{value:.1f}" if value < 9.95 else f"{float(f'{round(value):.3g}'):,.0f}"


def load_name(traffic: str, offered: float | None) -> str:
    rate = f"{offered:,.0f} per second" if offered else "full load"
    return f"{LOADS[traffic]}, at {rate}"


def provenance(setup: Setup) -> str:
    machine, versions = setup["machine"], ", ".join(f"{PROGRAMS[program]} {version}" for program, version in setup["versions"].items())
    return f"This ran on {machine['cores']} cores ({machine['cpu']}), with {versions}."


def table(head: list[str], rows: list[list[str]], text_columns: int = 1) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in [head, *rows]]
    lines.insert(1, "|" + "---|" * text_columns + "--:|" * (len(head) - text_columns))
    return "\n".join(lines)
