import asyncio

from queen import Queen

async def bill(message):
    # Returning acknowledges the message. Raising an exception reports it as failed, with the exception's text.
    if message["data"]["total"] < 0:
        raise ValueError("negative total")
    print("billed", message["transactionId"], message["data"])

async def main():
    async with Queen("http://127.0.0.1:6632") as queen:
        await queen.queue("orders.py").config({"lease_time": 30, "retry_limit": 1}).create()
        results = await queen.queue("orders.py").partition("customer-42").push([
            {"transactionId": "order-1", "data": {"total": 19.99}},
            {"transactionId": "order-2", "data": {"total": -1}},
        ])
        print([result["status"] for result in results])

        # `each` calls the handler once per message. The loop ends after two seconds without a message.
        group = queen.queue("orders.py").group("billing").subscription_mode("all")
        await group.batch(10).partitions(1).each().timeout_millis(1000).idle_millis(2000).consume(bill)

asyncio.run(main())
