"""The producer's and the operator's side of a test: creating a queue, pushing jobs and reading dead letters."""

import json
import urllib.request


def request(url, body=None, headers=None):
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(urllib.request.Request(url, data, headers or {"Content-Type": "application/json"}), timeout=60) as response:
        return json.load(response)


def waiting_consumers(queue):
    """The number of long polls on all brokers, or 0 while the queue has a backlog."""
    groups = request(f"{queue.url}/api/v1/consumer-groups?consumers=true")
    return sum(group["consumers"]["waiting"] for group in groups if group["queueName"] == queue.name and not group["totalLag"])


class NativeQueue:
    def __init__(self, url, name, lease, is_ordered):
        self.url, self.api, self.name, self.is_ordered = url, f"{url}/api/v1", name, is_ordered
        request(f"{self.api}/configure", {"queue": name, "options": {"ordered": is_ordered, "leaseTime": lease, "maxDeliveries": 3}})

    def push(self, customers):
        """`customers` has the partition of each job."""
        items = [{"queue": self.name, "partition": customer, "payload": job} for job, customer in customers.items()]
        results = request(f"{self.api}/push", {"items": items})
        assert all(result["status"] == "queued" for result in results), results

    def dead_letters(self):
        return {letter["data"] for letter in request(f"{self.api}/dlq?queue={self.name}&limit=1000")["messages"]}


class SqsQueue:
    is_ordered = False

    def __init__(self, url, name, lease):
        self.url, self.name, self.letters = url, name, set()
        self.call("CreateQueue", QueueName=f"{name}-dead")
        policy = json.dumps({"deadLetterTargetArn": f"arn:aws:sqs:us-east-1:123456789012:{name}-dead", "maxReceiveCount": 3})
        attributes = {"VisibilityTimeout": str(lease), "ReceiveMessageWaitTimeSeconds": "20", "RedrivePolicy": policy}
        self.call("CreateQueue", QueueName=name, Attributes=attributes)

    def call(self, action, **fields):
        return request(self.url, fields, {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": f"AmazonSQS.{action}"})

    def push(self, customers):
        entries = [{"Id": job, "MessageBody": job, "MessageGroupId": customer} for job, customer in customers.items()]
        for first in range(0, len(entries), 10):
            response = self.call("SendMessageBatch", QueueUrl=self.name, Entries=entries[first : first + 10])
            assert not response.get("Failed"), response

    def dead_letters(self):
        response = self.call("ReceiveMessage", QueueUrl=f"{self.name}-dead", MaxNumberOfMessages=10)
        self.letters |= {message["Body"] for message in response.get("Messages", [])}
        return self.letters
