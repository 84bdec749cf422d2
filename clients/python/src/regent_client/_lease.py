import re
from dataclasses import dataclass
from time import monotonic

from ._message import Json

UNORDERED_LEASE = re.compile(r".{14}7[89a-f].{12}0{8}")


class Lease:
    """The lease of one pop."""

    def __init__(self, id: str, seconds: float) -> None:
        self.id = id
        # The id is right even if the kind of the queue changes while the worker runs.
        self.ordered = not UNORDERED_LEASE.fullmatch(id)
        self.received_at = monotonic()
        self.expires_at = self.received_at + seconds
        self.renewing = False
        # The number of unfinished lanes and unconfirmed acks. The lease is renewed until none is left.
        self.users = 0

    def split(self, deliveries: list[Json]) -> list["Lane"]:
        if self.ordered:
            partitions: dict[str, list[Json]] = {}
            for delivery in deliveries:
                partitions.setdefault(delivery["partitionId"], []).append(delivery)
            lanes = [Lane(self, part) for part in partitions.values()]
        else:
            lanes = [Lane(self, [delivery]) for delivery in deliveries]
        self.users += len(lanes)
        return lanes


@dataclass(slots=True)
class Lane:
    """Jobs that run one after another: a partition's part of a pop, or a single job of an unordered queue."""

    lease: Lease
    deliveries: list[Json]
    # The worker no longer holds these jobs, although the lease may continue for other lanes.
    lost: bool = False

    def is_lost(self, now: float) -> bool:
        return self.lost or now > self.lease.expires_at


def has_repeated_ids(deliveries: list[Json]) -> bool:
    """Whether an ack could be applied to the wrong message. Ids can repeat outside the deduplication window."""
    return len({one["partitionId"] + one["transactionId"] for one in deliveries}) < len(deliveries)
