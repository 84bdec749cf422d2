import asyncio
import traceback
from time import monotonic

from ._batcher import json_array
from ._errors import DeadLetter, RetryLater, UnavailableError
from ._http import Http, log
from ._lease import Lane
from ._message import Json, encode

HAND_BACK: Json = {"status": "retry"}
TRANSIENT = ("pool", "ack flush failed")
RETRY_INTERVAL = 0.5
ERROR_LENGTH_MAX = 2000


def nack_for(raised: BaseException) -> Json:
    if isinstance(raised, RetryLater):
        return {"status": "retry", "delayMs": raised.delay_ms}
    text = "".join(traceback.format_exception_only(raised)).strip().removeprefix(f"{type(raised).__module__}.")
    # PostgreSQL cannot store NUL or half of a surrogate pair.
    error = text[:ERROR_LENGTH_MAX].replace("\0", "").encode(errors="replace").decode()
    return {"status": "dlq" if isinstance(raised, DeadLetter) else "failed", "error": error}


def encode_ack(delivery: Json, nack: Json | None) -> str:
    id, partition, lease = encode(delivery["transactionId"]), delivery["partitionId"], delivery["leaseId"]
    outcome = f',"keepLease":true,{encode(nack)[1:-1]}' if nack else ""
    return f'{{"transactionId":{id},"partitionId":"{partition}","leaseId":"{lease}"{outcome}}}'


async def send_acks(http: Http, group: str, acks: list[tuple[str, Lane]], seconds: float) -> None:
    """Sends acks, and repeats those that failed for a transient reason. Marks the lanes of rejected acks as lost."""
    deadline = monotonic() + seconds
    while True:
        body = f'{{"consumerGroup":{encode(group)},"acknowledgments":{json_array(acks)}}}'
        results = await http.send("POST", "/api/v1/ack/batch", body, total=seconds)
        errors = [(ack, result["error"]) for ack, result in zip(acks, results, strict=True) if not result["success"]]
        if rejected := [(lane, error) for (_, lane), error in errors if not error.startswith(TRANSIENT)]:
            log.warning("%d acks were rejected, so their jobs may run again: %s", len(rejected), rejected[0][1])
        for lane, _ in rejected:
            lane.lost = True
        acks = [ack for ack, error in errors if error.startswith(TRANSIENT)]
        if not acks:
            return
        if monotonic() > deadline:
            raise UnavailableError("the broker could not store acks, so their jobs will run again")
        await asyncio.sleep(RETRY_INTERVAL)
