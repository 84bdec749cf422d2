"""Bills orders until it receives SIGINT or SIGTERM."""

from orders import Order, orders
from regent_client import DeadLetter, Job


def bill(job: Job[Order]) -> None:
    """It must be idempotent, because a job runs again if its worker dies."""
    if job.data["total"] <= 0:
        raise DeadLetter("the total must be positive")
    if not job.lease_lost.wait(job.data.get("workSeconds", 0)):
        print(f"billed {job.id}", flush=True)


orders.work(bill, group="billing", concurrency=10)
