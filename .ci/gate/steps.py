"""The steps of the CI gate. Each one runs alone too, because it names the packages and the steps that it needs."""

from collections.abc import Sequence
from dataclasses import replace

from schedule import Step, with_needs

BROKER = '"${CARGO_TARGET_DIR:-target}/debug/regent"'
PSQL, AWS = "psql:postgresql-client", "/usr/bin/aws:awscli"
JAVA = ("javac:default-jdk-headless", '"${GSON_JAR:-/usr/share/java/gson.jar}:libgoogle-gson-java"')
# tests/clients/go_client.py installs Go itself, because Debian's is too old.
GO_DRIVERS = ("/usr/share/gocode/src/github.com/jackc/pgx/v4:golang-github-jackc-pgx-v4-dev",
              "/usr/share/gocode/src/github.com/lib/pq:golang-github-lib-pq-dev")
GO_PEER_CLIENTS = ("/usr/share/gocode/src/github.com/nats-io/nats.go:golang-github-nats-io-go-nats-dev",
                   "/usr/share/gocode/src/github.com/rabbitmq/amqp091-go:golang-github-rabbitmq-amqp091-go-dev")
CHROMIUM = '"${REGENT_CHROMIUM:-$(command -v chromium-browser || command -v google-chrome || echo chromium)}:chromium"'
# Everything is installed in one step, because steps that run side by side cannot share apt. Debian puts haproxy in /usr/sbin.
INSTALL = """
PATH=$PATH:/usr/sbin .ci/install {}
python3 -c 'import ensurepip' 2>/dev/null || .ci/install python3-venv
.ci/setup
"""


def check(name: str, summary: str, script: str, *packages: str, niceness: int = 19) -> Step:
    """A step without a broker. By default, it gets only the CPU time that the others leave."""
    return Step(name, summary, script, needs=("packages",), packages=packages, niceness=niceness)


def suite(name: str, summary: str, script: str, *packages: str, load: int) -> Step:
    """A step that runs the broker. Its load is its share of the machine, in percent. Suites with short deadlines get more than they use."""
    after = ("tests", "rust-client", "other-clients")
    return Step(name, summary, script, needs=("packages", "build"), after=after, packages=packages, load=load)


def with_node(step: Step) -> Step:
    return replace(step, needs=(*step.needs, "node"))


STEPS = [
    Step("node", "Check the version of Node.js", ".ci/check-node"),
    Step("compiler", "Install a C compiler and the OpenSSL headers", ".ci/setup --build-only", niceness=None),
    Step("build", "Build the broker, the load generator and the tests", "cargo test --locked --workspace --no-run", needs=("compiler",)),
    Step("packages", "Install PostgreSQL and the system packages of the selected steps", INSTALL, needs=("compiler",), niceness=None),
    # A suite installs what it lacks. These two steps do that early, because downloads leave the CPU to the build.
    check("rust-client", "Build the published Rust client", """
        tests/conformance/client-suite --build core semantics admin coverage
        tests/first-run/prebuild
        tests/workers/run --install""", niceness=0),
    with_node(check("other-clients", "Install the other clients", """
        tests/clients/run --install
        tests/sqs/run --install""", "git", "curl", PSQL, AWS, *GO_DRIVERS, niceness=0)),
    with_node(check("lint", "rustfmt, ruff, mypy, tsc, ESLint, gofmt and go vet", ".ci/lint --without-clippy", "git",
                    *GO_DRIVERS, *GO_PEER_CLIENTS)),
    check("scripts", "The unit tests of the gate and of the benchmark scripts, and the generated benchmark pages", """
        python3 -B -m unittest discover -b -s tests/gate
        python3 -B -m unittest discover -b -s load-tests
        load-tests/bench --check""", "git", niceness=0),
    check("site", "The manual's website, with its links and anchors", "packaging/site/build", "git", niceness=0),
    check("scrape-intervals", "Alerts and panels at several scrape intervals", "tests/scrape-intervals", "prometheus"),
    # Nothing runs beside the tests, because their harness starts fewer of them while other processes want a core.
    Step("tests", "The Rust tests", "make test ARGS=--no-fail-fast", needs=("packages", "build"), packages=("make", "haproxy"),
         after=("rust-client", "other-clients", "lint", "scripts", "site", "scrape-intervals")),
    # Clippy locks the build folder, so it starts after the tests. It uses the CPU time that the suites leave while they wait.
    Step("clippy", "Clippy", ".ci/lint --only-clippy", needs=("compiler",), after=("build", "tests"), niceness=19),
    with_node(suite("clients", "The TypeScript, Python and Go clients. It needs a current Go, or micromamba",
                    f"tests/clients/run --binary {BROKER}", "git", "openssl", *GO_DRIVERS, load=100)),
    suite("django", "The Python client in Django. It needs Python 3.12 or newer, or micromamba", f"tests/django/run --binary {BROKER}",
          "git", PSQL, load=50),
    suite("conformance", "The published Rust client's own suites", "tests/conformance/run", "openssl", load=100),
    suite("workers", "Published clients with slow, failing and crashing jobs", f"tests/workers/run --binary {BROKER}", load=25),
    suite("problems", "Each kind of problem in every report", f"tests/problems/run --binary {BROKER}", "prometheus", PSQL, load=25),
    suite("console", "The web console in a browser", "tests/console/run guarded", CHROMIUM, load=25),
    with_node(suite("compatibility", "Compatibility with the releases", f"tests/compatibility/check {BROKER}", "git", *GO_DRIVERS,
                    load=25)),
    with_node(suite("sqs", "SQS clients and examples", f"tests/sqs/run --binary {BROKER}", "curl", PSQL, AWS, load=25)),
    suite("examples", "The Java example", f"tests/examples/run --binary {BROKER}", *JAVA, load=25),
    suite("programs", "The documented programs", f"""
        tests/first-run/examples --binary {BROKER}
        tests/first-run/readme {BROKER}""", "make", "curl", "jq", PSQL, load=25),
    with_node(suite("guides", "The manual's examples", f"tests/guides/run --binary {BROKER}",
                    "make", "curl", "jq", "git", "openssl", "haproxy", PSQL, AWS, *GO_DRIVERS, load=25)),
    suite("observability", "Metrics, dashboards and alerts under Prometheus", "tests/observability", "prometheus", load=25),
    suite("routing", "Routing to cells", f"tests/cells/routing {BROKER}", "haproxy", load=25),
    suite("schema", "docs/reference/schema.sql matches a migrated database", f"docs/schema/generate --check {BROKER}", load=25),
]


def select(names: Sequence[str]) -> list[Step]:
    steps = with_needs(STEPS, names)
    packages = " ".join(dict.fromkeys(package for step in steps for package in step.packages))
    return [replace(step, script=INSTALL.format(packages)) if step.name == "packages" else step for step in steps]
