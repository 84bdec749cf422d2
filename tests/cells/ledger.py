"""The record of one tenant's messages. The messages of each partition are numbered from 0."""

import collections
import dataclasses
import math

Span = tuple[float, float]


@dataclasses.dataclass
class Delivery:
    """One delivery of one message."""

    partition: int
    number: int
    requested_at: float
    ack_ended_at: float = math.inf
    is_acked: bool = False


class Ledger:
    def __init__(self, partitions: int) -> None:
        # Per partition: how many messages were sent, how many of those the broker accepted, and how many were delivered.
        self.sent, self.accepted, self.delivered = [0] * partitions, [0] * partitions, [0] * partitions
        self.undelivered: set[int] = set()
        self.unacked: dict[tuple[int, int], Delivery] = {}
        # Deliveries whose message was delivered again. They are judged later, because their ack may still be on its way.
        self.repeated: list[Delivery] = []
        self.violations: collections.Counter[str] = collections.Counter()
        self.examples: dict[str, str] = {}

    def violate(self, kind: str, partition: int, number: int) -> None:
        self.violations[kind] += 1
        self.examples.setdefault(kind, f"message {number} of partition {partition}")

    def send(self, partition: int, count: int) -> range:
        self.sent[partition] += count
        return range(self.sent[partition] - count, self.sent[partition])

    def accept(self, partition: int) -> None:
        self.accepted[partition] = self.sent[partition]
        if self.delivered[partition] < self.accepted[partition]:
            self.undelivered.add(partition)

    def deliver(self, partition: int, number: int, requested_at: float) -> Delivery:
        if number >= self.sent[partition]:
            self.violate("never pushed", partition, number)
        elif number > self.delivered[partition]:
            self.violate("delivered before an earlier message", partition, number)
        elif number < self.delivered[partition]:
            if earlier := self.unacked.get((partition, number)):
                self.repeated.append(earlier)
            else:
                self.violate("delivered again after its ack", partition, number)
        self.delivered[partition] = max(self.delivered[partition], number + 1)
        if self.delivered[partition] >= self.accepted[partition]:
            self.undelivered.discard(partition)
        delivery = self.unacked[partition, number] = Delivery(partition, number, requested_at)
        return delivery

    def end_ack(self, delivery: Delivery, at: float, is_acked: bool) -> None:
        delivery.ack_ended_at, delivery.is_acked = at, is_acked
        if is_acked and self.unacked.get((delivery.partition, delivery.number)) is delivery:
            del self.unacked[delivery.partition, delivery.number]

    def judge_duplicates(self, disturbances: list[Span]) -> int:
        """Only a message that was leased during a switch or a fault may come twice. Returns the number of duplicates."""
        ended = [delivery for delivery in self.repeated if delivery.ack_ended_at < math.inf]
        self.repeated = [delivery for delivery in self.repeated if delivery.ack_ended_at == math.inf]
        for delivery in ended:
            if delivery.is_acked:
                self.violate("delivered again after its ack", delivery.partition, delivery.number)
            elif not any(delivery.ack_ended_at >= start and delivery.requested_at <= end for start, end in disturbances):
                self.violate("delivered again although it was not leased at the switch", delivery.partition, delivery.number)
        return len(ended)

    def take_violations(self) -> list[str]:
        found = [f"{count} messages {kind}, such as {self.examples[kind]}" for kind, count in self.violations.items()]
        self.violations, self.examples = collections.Counter(), {}
        return found


def check_itself() -> None:
    """The ledger must report each kind of violation, and must accept a duplicate of a message that was leased at the switch."""
    def verdict(*deliveries: tuple[int, float, bool]) -> list[str]:
        ledger = Ledger(1)
        ledger.send(0, 2)
        ledger.accept(0)
        for number, at, is_acked in deliveries:
            ledger.end_ack(ledger.deliver(0, number, at), at, is_acked)
        ledger.judge_duplicates([(10, 20)])
        return [*ledger.violations, *(["lost"] if ledger.undelivered else [])]

    assert verdict((0, 15, False), (0, 25, True), (1, 26, True)) == []
    assert verdict((0, 1, True)) == ["lost"]
    assert verdict((1, 1, True)) == ["delivered before an earlier message"]
    assert verdict((0, 15, True), (0, 25, True), (1, 26, True)) == ["delivered again after its ack"]
    assert verdict((0, 5, False), (0, 25, True), (1, 26, True)) == ["delivered again although it was not leased at the switch"]
