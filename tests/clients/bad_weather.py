"""What every client must do behind proxies, on slow links and with tokens that expire."""

import pathlib
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator
from urllib.parse import parse_qsl

from case import Case, expect, jwt, wait_until
from gateway import Gateway, Pieces, lose_request, respond, unavailable
from scenarios import SHORT_LEASE, quick

# What a proxy may send instead of the broker's response, as a status, Retry-After and a body.
PAGES = [
    (404, 0, b"404 page not found"),
    (404, 0, b'{"error": "Not Found"}'),
    (200, 0, b"<h1>Back soon</h1>"),
    (200, 0, b'{"status": "maintenance"}'),
    (200, 0, b'{"messages": ['),
    (403, 0, b"<h1>Closed for maintenance</h1>"),
]


def busy(_forward: object) -> tuple:
    return 503, 3600, b'{"error": "Service Unavailable"}'


def proxy_pages(case: Case) -> None:
    """A worker outlasts a proxy's pages on pops and acks, and a push does not take one for success"""
    gateway = Gateway(case.site.first.port)
    for route, pages in {"pop": PAGES, "ack": PAGES, "push": PAGES[:-1]}.items():
        gateway.faults[route] += [lambda _forward, page=page: page for page in pages]
    case.worker(urls=[gateway.url])
    expect("result", case.produce([{"data": {}, "id": "a", "partition": "a"}], urls=[gateway.url]), ["queued"])
    case.pushed.append("a")
    case.settle()


def long_retry_after(case: Case) -> None:
    """A long Retry-After on a renewal and an ack does not make a job run again"""
    gateway = Gateway(case.site.first.port)
    gateway.faults["lease"].append(busy)
    gateway.faults["ack"].append(busy)
    case.push({"a": {"gate": case.gate}})
    case.worker(lease=15, urls=[gateway.url])
    wait_until("a second renewal", lambda: len(gateway.seen("lease")) > 1)
    case.open_gate()
    case.settle()


def token_rotation(case: Case) -> None:
    """A worker outlasts a token that is renewed late, and a token function that fails"""
    gateway, token = Gateway(case.site.first.port), case.folder / "token"

    def rotate(text: str) -> None:
        (case.folder / "next").write_text(text)
        (case.folder / "next").replace(token)

    rotate(jwt("read-write"))
    case.push({"a1": {"gate": case.gate}})
    case.worker(tokenFile=str(token), urls=[gateway.url])
    case.wait_for("start", ["a1"])
    rotate("expired")
    case.open_gate()
    wait_until("two refusals", lambda: [ack.status for ack in gateway.seen("ack")].count(401) >= 2)
    token.unlink()
    # The longest pause between two attempts is shorter.
    time.sleep(2.5)
    rotate(jwt("read-write"))
    case.push({"a2": {}})
    case.settle()


def slow_download(case: Case) -> None:
    """A lease is renewed while its job arrives, for longer than the lease and the timeout of the pop"""
    gateway = Gateway(case.site.first.port)

    def pieces(content: bytes) -> Iterator[bytes]:
        sent = content.index(b'"messages":[') + 20
        yield content[:sent]
        while len(gateway.seen("lease")) < 4 and sent < len(content) - 1:
            time.sleep(0.1)
            yield content[sent : (sent := sent + 1)]
        yield content[sent:]

    def trickle(forward: Callable[[], tuple]) -> tuple:
        status, retry_after, content = forward()
        return status, retry_after, Pieces(len(content), pieces(content))

    gateway.faults["pop"].append(trickle)
    case.push({"a": {"padding": "x" * 1000}})
    # A worker that ends at an empty queue gives its pops about ten seconds.
    case.exits(case.worker(lease=9, untilEmpty=True, urls=[gateway.url]))
    expect("attempts", case.runs_of("a", "attempt"), [1])
    case.settle()


def broken_download(case: Case) -> None:
    """After a download has broken off, the next pop asks for fewer bytes, and still for its whole batch"""
    gateway = Gateway(case.site.first.port)

    def break_off(forward: Callable[[], tuple]) -> tuple:
        status, retry_after, content = forward()
        return status, retry_after, Pieces(len(content), [content[:100_000]])

    gateway.faults["pop"].append(break_off)
    case.push({name: {"padding": "x" * 50_000} for name in quick("a", 4)})
    case.worker(size=50, whole=True, lease=SHORT_LEASE, urls=[gateway.url])
    case.wait_for("end", case.pushed)
    pops = [dict(parse_qsl(pop.query)) for pop in gateway.seen("pop")]
    expect("bytes", [int(pops[0]["maxBytes"]), int(pops[1]["maxBytes"]) <= 100_000], [2 << 20, True])
    expect("batches, less the jobs that the worker holds", min(int(pop["batch"]) for pop in pops) >= 50 - 4, True)


def early_refusal(case: Case) -> None:
    """A message that a proxy refuses before it has read it fails alone and as too large"""
    gateway = Gateway(case.site.first.port)
    gateway.body_bytes_max = 1 << 20
    # Whether the connection breaks before the client has read the response is a race, so it gets several chances.
    items = [{"data": "x" * (6 << 20) if number % 3 == 1 else {}, "partition": "a"} for number in range(12)]
    expect("results", case.produce(items, urls=[gateway.url], timeout=30), ["queued", "TooLargeError", "queued"] * 4)
    expect("a request was retried", "retrying" in case.output("err"), False)


def giving_up(case: Case) -> None:
    """A push that gives up fails those that wait behind it, and none of them is sent later"""
    gateway, waits = Gateway(case.site.first.port), str(case.folder / "waits")

    def refuse_first(forward: Callable[[], object]) -> object:
        if gateway.seen("push")[-1].body["items"][0]["transactionId"] != "first":
            return forward()
        pathlib.Path(waits).touch()
        case.wait_for("pushing", ["second"])
        return lose_request(forward)

    gateway.faults["push"] += [refuse_first] * 99
    items = [{"data": {}, "id": "first"}, {"data": {}, "id": "second", "after": waits}]
    producer = case.drive("push", items=items, urls=[gateway.url], timeout=6, until=case.gate)
    wait_until("both results", lambda: len(case.events("pushed", "status")) == 2)
    gateway.faults["push"].clear()
    expect("results", case.events("pushed", "status"), ["UnavailableError"] * 2)
    # The longest pause between two attempts is shorter.
    time.sleep(2.5)
    case.open_gate()
    case.exits(producer)
    expect("stored messages", case.request("GET", f"/resources/queues/{case.path}/depth")["pending"], 0)


def silent_broker(case: Case) -> None:
    """A push moves on from a broker that does not respond, and a password in the URL is sent but not logged"""
    silent, gateway = Gateway(case.site.first.port), Gateway(case.site.first.port)
    silent.faults["push"] += [lambda _forward: time.sleep(60)] * 9
    gateway.faults["push"] += [respond(401, {"error": "no"})]
    urls = [one.url.replace("//", "//shop:open%40sesame@") for one in (silent, gateway)]
    case.environment["REGENT_TOKEN"] = ""
    expect("result", case.produce([{"data": {}}], urls=urls, token=None, timeout=12), ["AuthError"])
    expect("authorization", gateway.seen("push")[0].authorization, "Basic c2hvcDpvcGVuQHNlc2FtZQ==")
    expect("the password is shown", "sesame" in case.output() + case.output("err"), False)


def private_authority(case: Case) -> None:
    """A private certificate authority is trusted only on request"""
    key, certificate = case.folder / "key.pem", case.folder / "certificate.pem"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=private -addext subjectAltName=IP:127.0.0.1".split()
    subprocess.run([*command, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    push = {"items": [{"data": {}}], "urls": [Gateway(case.site.first.port, tls=tls).url]}
    case.produce(**push, timeout=8)
    expect("the error or the log names the cause", "certificate" in case.events("pushed", "message")[0] + case.output("err"), True)
    expect("result", case.produce(**push, ca=str(certificate)), ["queued"])


def until_empty(case: Case) -> None:
    """A worker that ends at an empty queue tells it from a job that must wait, and from an outage"""
    case.push({"a1": {}, "a2": {}})
    case.exits(case.worker(untilEmpty=True))
    case.push({"b": {"fail": "always"}})
    case.exits(case.worker(untilEmpty=True, retryDelays=[600]))
    expect("reasons and runs", (case.events("drained", "reason"), sorted(case.events("start"))), (["empty", "pending"], ["a1", "a2", "b"]))
    gateway = Gateway(case.site.first.port)
    gateway.faults["pop"] += [unavailable] * 99
    case.exits(case.worker(untilEmpty=True, urls=[gateway.url], timeout=0.5), 1)
    expect("errors", case.events("error", "name"), ["UnavailableError"])


SINGLE = (slow_download, proxy_pages, long_retry_after, giving_up, silent_broker, token_rotation, broken_download, early_refusal)
# Pairs of a scenario and whether its queue is ordered.
SCENARIOS = [*((scenario, True) for scenario in (*SINGLE, private_authority, until_empty)), (until_empty, False)]
