import math
from collections.abc import Callable, Iterable
from functools import partial

from .._api import Api, read_object
from .._json import Json, encode
from .exchange import Exchange
from .lease import Lease

LEASES_PER_REQUEST = 1000
# A batch that waits collects a lease with each pop. Its worker renews them at most this often in the time of one lease.
ROUNDS_PER_LEASE = 12


class Renewals:
    """Leases that are due together share a request. `renewed` learns whether a lease lives on, and when its request was sent."""

    def __init__(self, api: Api, wait: float, renewed: Callable[[Lease, bool, float], None]) -> None:
        self._api, self._wait, self._renewed = api, wait, renewed
        self._sent_at = -math.inf
        self._exchanges: list[Exchange] = []

    def due(self, leases: Iterable[Lease], now: float) -> list[Lease]:
        due = [lease for lease in leases if lease.is_due(now)]
        return [] if all(self._may_wait(lease, now) for lease in due) else due

    def renew(self, leases: list[Lease], now: float) -> None:
        by_length: dict[float, list[Lease]] = {}
        for lease in leases:
            lease.renewing, self._sent_at = True, now
            by_length.setdefault(lease.seconds, []).append(lease)
        for alike in by_length.values():
            for start in range(0, len(alike), LEASES_PER_REQUEST):
                self._send(alike[start : start + LEASES_PER_REQUEST], now)

    def exchanges(self) -> list[Exchange]:
        exchanges, self._exchanges = self._exchanges, []
        return exchanges

    def _may_wait(self, lease: Lease, now: float) -> bool:
        gap = min(lease.seconds / ROUNDS_PER_LEASE, self._wait)
        return now < self._sent_at + gap and not lease.is_due(now - gap)

    def _send(self, leases: list[Lease], now: float) -> None:
        first, *others = leases
        body = encode({"seconds": first.seconds, **({"otherLeaseIds": [lease.id for lease in others]} if others else {})})
        total = max(lease.expires_at for lease in leases) - now
        read = read_object("ended" if others else "success")
        steps = self._api.send("POST", f"/api/v1/lease/{first.id}/extend", body, read, "work", total=total)
        self._exchanges.append(Exchange(steps, partial(self._answered, leases, now)))

    def _answered(self, leases: list[Lease], sent_at: float, result: Json | Exception, now: float) -> None:
        if isinstance(result, Exception):
            # The request was retried for as long as the leases last.
            return
        if len(leases) == 1:
            return self._renewed(leases[0], result["success"], sent_at)
        ended, locked = set(result["ended"]), set(result["locked"])
        for lease in leases:
            if lease.id not in locked:
                self._renewed(lease, lease.id not in ended, sent_at)
            elif now < lease.expires_at:
                self._send([lease], now)
