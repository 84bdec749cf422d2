"""A worker with a published client and its default settings: worker.py each|batch|sqs URL QUEUE.

A job is a text such as `slow-3`, whose first word says what it does. The worker prints each job that it has run. It prints nothing for a
batch that fails or crashes as a whole, because those jobs may run again.
"""

import asyncio
import os
import sys
import time

SECONDS = {"slow": 1, "flood": 0.12}


def run(jobs):
    for kind in (job.partition("-")[0] for job in jobs):
        if kind == "crash":
            os._exit(70)
        if kind == "fail":
            raise ValueError("a bad job")
        time.sleep(SECONDS.get(kind, 0))
    print(*jobs, sep="\n", flush=True)


async def consume(style, url, queue):
    from queen import Queen

    async def handle(received):
        run([message["data"] for message in ([received] if style == "each" else received)])

    async with Queen(url) as client:
        source = client.queue(queue)
        await (source.group("workers").each() if style == "each" else source).consume(handle)


def receive(url, queue):
    import boto3

    sqs = boto3.client("sqs", endpoint_url=url, region_name="us-east-1", aws_access_key_id="dummy", aws_secret_access_key="dummy")
    while True:
        for message in sqs.receive_message(QueueUrl=queue).get("Messages", []):
            try:
                run([message["Body"]])
            except ValueError:
                continue
            sqs.delete_message(QueueUrl=queue, ReceiptHandle=message["ReceiptHandle"])


if __name__ == "__main__":
    if sys.argv[1] == "sqs":
        receive(*sys.argv[2:])
    else:
        asyncio.run(consume(*sys.argv[1:]))
