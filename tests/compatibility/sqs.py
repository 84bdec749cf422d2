"""A small SQS client for both protocols, and the SQS names that programs depend on. The OpenAPI document does not describe them."""

import hashlib
import hmac
import http.client
import json
import time
import urllib.parse
from xml.etree import ElementTree

from stand import wait_for

ATTRIBUTES = {
    "city": {"DataType": "String", "StringValue": "Köln"},
    "total": {"DataType": "Number.euros", "StringValue": "19.99"},
    "seal": {"DataType": "Binary", "BinaryValue": "AP8Q"},
}
TRACE = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1-5759e988-bd862e3fe1be46a994272793"}}
# The longest visibility timeout, in seconds.
HIDDEN = 43_200

# How the Query protocol names a member of each list or map, and the key and value of a map's member.
QUERY_LISTS = {
    "AttributeNames": "AttributeName",
    "MessageAttributeNames": "MessageAttributeName",
    "MessageSystemAttributeNames": "MessageSystemAttributeName",
    "TagKeys": "TagKey",
    "AWSAccountIds": "AWSAccountId",
    "Actions": "ActionName",
}
QUERY_MAPS = {
    "Attributes": ("Attribute", "Name"),
    "Tags": ("Tag", "Key"),
    "tags": ("Tag", "Key"),
    "MessageAttributes": ("MessageAttribute", "Name"),
    "MessageSystemAttributes": ("MessageSystemAttribute", "Name"),
}


def arn(queue):
    return f"arn:aws:sqs:us-east-1:123456789012:{queue}"


def redrive_policy(queue, receives):
    return json.dumps({"deadLetterTargetArn": arn(queue), "maxReceiveCount": receives})


def post(stand, body, headers):
    connection = http.client.HTTPConnection("127.0.0.1", stand.port, timeout=60)
    try:
        connection.request("POST", "/", body, headers)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def signed(headers, body, key):
    """Returns the headers with a Signature V4. Their names must be in lower case."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    headers = dict(sorted({**headers, "x-amz-date": now}.items()))
    scope, names = f"{now[:8]}/us-east-1/sqs/aws4_request", ";".join(headers)
    lines = ["POST", "/", "", *(f"{name}:{value}" for name, value in headers.items()), "", names, hashlib.sha256(body.encode()).hexdigest()]
    text = "\n".join(["AWS4-HMAC-SHA256", now, scope, hashlib.sha256("\n".join(lines).encode()).hexdigest()])
    digest = f"AWS4{key['secretAccessKey']}".encode()
    for part in (*scope.split("/"), text):
        digest = hmac.digest(digest, part.encode(), "sha256")
    credential = f"Credential={key['accessKeyId']}/{scope}"
    return {**headers, "authorization": f"AWS4-HMAC-SHA256 {credential}, SignedHeaders={names}, Signature={digest.hex()}"}


class Client:
    """Uses the JSON protocol."""

    def __init__(self, stand, tenant=None, key=None):
        self.stand, self.key = stand, key
        self.headers = {"host": f"127.0.0.1:{stand.port}", **({"x-queen-tenant": tenant} if tenant else {})}

    def attempt(self, action, **parameters):
        body = json.dumps(parameters)
        headers = {**self.headers, "content-type": "application/x-amz-json-1.0", "x-amz-target": f"AmazonSQS.{action}"}
        status, response = post(self.stand, body, signed(headers, body, self.key) if self.key else headers)
        return status, json.loads(response)

    def call(self, action, queue=None, **parameters):
        url = {"QueueUrl": f"http://127.0.0.1:{self.stand.port}/123456789012/{queue}"} if queue else {}
        status, response = self.attempt(action, **url, **parameters)
        assert status == 200, f"{action} {queue or ''}: {status} {response}"
        return response

    def attributes(self, queue):
        return self.call("GetQueueAttributes", queue, AttributeNames=["All"])["Attributes"]

    def poll(self, queue, count=10, seconds=0):
        """One receive. It hides its messages for as long as possible, so that a slow machine never receives one twice."""
        names = {"MessageSystemAttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        response = self.call("ReceiveMessage", queue, MaxNumberOfMessages=count, WaitTimeSeconds=seconds, VisibilityTimeout=HIDDEN, **names)
        return response.get("Messages", [])

    def receive(self, queue, count):
        messages = []

        def has_all():
            messages.extend(self.poll(queue, count - len(messages), seconds=1))
            return len(messages) == count

        wait_for(f"{count} messages of {queue}", has_all, 60, every=0)
        return messages

    def move_task(self, queue):
        (task,) = self.call("ListMessageMoveTasks", SourceArn=arn(queue))["Results"]
        return task

    def await_move_task(self, queue):
        wait_for(f"the move task of {queue}", lambda: self.move_task(queue)["Status"] != "RUNNING", 60)


def query_parameters(action, value, path=()):
    """Flattens the parameters of the JSON protocol to those of the Query protocol."""
    if not isinstance(value, dict):
        yield ".".join(path), value
        return
    for name, member in value.items():
        if name in QUERY_MAPS:
            name, key = QUERY_MAPS[name]
            member = {str(n): {key: each, "Value": member[each]} for n, each in enumerate(member, 1)}
        elif isinstance(member, list):
            name, member = QUERY_LISTS.get(name, f"{action}RequestEntry"), {str(n): each for n, each in enumerate(member, 1)}
        yield from query_parameters(action, member, (*path, name))


def json_paths(value, prefix=""):
    if isinstance(value, list):
        for member in value:
            yield from json_paths(member, prefix)
    elif isinstance(value, dict):
        for name, member in value.items():
            yield prefix + name
            yield from json_paths(member, f"{prefix}{name}.")


def xml_paths(element, prefix=""):
    for child in element:
        # The key of a map's member is an element's text.
        name = child.tag.rpartition("}")[2]
        yield f"{prefix}{name}={child.text}" if name == "Name" else prefix + name
        yield from xml_paths(child, f"{prefix}{name}.")


class Tour:
    """Calls every action in one protocol on queues of its own, and collects the fields and error codes of the responses."""

    def __init__(self, stand, protocol):
        self.stand, self.protocol, self.client, self.names = stand, protocol, Client(stand), set()
        self.queue, self.dead, self.fifo = (f"tour-{protocol}{suffix}" for suffix in ("", "-dead", ".fifo"))

    def call(self, action, queue=None, is_refused=False, **parameters):
        parameters |= {"QueueUrl": queue} if queue else {}
        if self.protocol == "JSON":
            status, response = self.client.attempt(action, **parameters)
            paths, code = json_paths(response), response.get("__type")
        else:
            form = urllib.parse.urlencode([("Action", action), ("Version", "2012-11-05"), *query_parameters(action, parameters)])
            status, response = post(self.stand, form, {"content-type": "application/x-www-form-urlencoded"})
            document = ElementTree.fromstring(response)
            paths, code = xml_paths(document), document.findtext("{*}Error/{*}Code")
        assert (status != 200) == is_refused, f"{action} in the {self.protocol} protocol: {status} {response}"
        owner = f"sqs {self.protocol} {action}"
        self.names |= {f"{owner} error: {status} {code}"} if is_refused else {owner}
        self.names |= {f"{owner} {'error' if is_refused else 'response'}: {path}" for path in paths}

    def visit_queues(self):
        self.call("CreateQueue", QueueName=self.dead)
        self.call("CreateQueue", QueueName=self.fifo, Attributes={"FifoQueue": "true"}, tags={"team": "shop"})
        self.call("CreateQueue", QueueName=self.queue)
        attributes = {"RedrivePolicy": redrive_policy(self.dead, 9), "RedriveAllowPolicy": "{}", "KmsMasterKeyId": "key"}
        self.call("SetQueueAttributes", self.queue, Attributes=attributes)
        self.call("AddPermission", self.queue, Label="senders", AWSAccountIds=["111122223333"], Actions=["SendMessage"])
        for queue in (self.queue, self.fifo):
            self.call("GetQueueAttributes", queue, AttributeNames=["All"])
        self.call("RemovePermission", self.queue, Label="senders")
        self.call("GetQueueUrl", QueueName=self.queue)
        self.call("ListQueues", QueueNamePrefix="tour", MaxResults=1)
        self.call("ListDeadLetterSourceQueues", self.dead)
        self.call("TagQueue", self.queue, Tags={"team": "shop"})
        self.call("ListQueueTags", self.queue)
        self.call("UntagQueue", self.queue, TagKeys=["team"])

    def visit_messages(self):
        message = {"MessageBody": "body", "MessageAttributes": ATTRIBUTES, "MessageSystemAttributes": TRACE}
        first, *others = ({**message, "MessageGroupId": name, "MessageDeduplicationId": name} for name in "abc")
        self.call("SendMessage", self.fifo, **first)
        names = {"AttributeNames": ["All"], "MessageAttributeNames": ["All"]}
        self.call("ReceiveMessage", self.fifo, WaitTimeSeconds=20, VisibilityTimeout=HIDDEN, **names)
        entries = [{**entry, "Id": str(n)} for n, entry in enumerate([*others, {**first, "DelaySeconds": 1}])]
        self.call("SendMessageBatch", self.fifo, Entries=entries)
        single, batched = (message["ReceiptHandle"] for message in self.client.receive(self.fifo, 2))
        entries = [{"Id": "valid", "ReceiptHandle": batched}, {"Id": "invalid", "ReceiptHandle": "invalid"}]
        self.call("ChangeMessageVisibility", self.fifo, ReceiptHandle=single, VisibilityTimeout=3600)
        self.call("ChangeMessageVisibilityBatch", self.fifo, Entries=[{**entry, "VisibilityTimeout": 3600} for entry in entries])
        self.call("DeleteMessage", self.fifo, ReceiptHandle=single)
        self.call("DeleteMessageBatch", self.fifo, Entries=entries)

    def visit_move_tasks(self):
        task = {"SourceArn": arn(self.dead), "DestinationArn": arn(self.queue), "MaxNumberOfMessagesPerSecond": 500}
        self.call("CancelMessageMoveTask", TaskHandle=self.client.call("StartMessageMoveTask", **task)["TaskHandle"])
        wait_for("the end of a cancelled task", lambda: self.client.move_task(self.dead)["Status"] in ("CANCELLED", "COMPLETED"), 60)
        self.call("StartMessageMoveTask", **task)
        # A running task has other fields than a finished one.
        self.client.await_move_task(self.dead)
        self.call("ListMessageMoveTasks", SourceArn=arn(self.dead))

    def visit_errors(self):
        self.call("Unknown", is_refused=True)
        self.call("GetQueueUrl", is_refused=True, QueueName="tour-missing")
        self.call("CreateQueue", is_refused=True, QueueName=self.queue, Attributes={"DelaySeconds": "1"})
        self.call("GetQueueAttributes", self.queue, is_refused=True, AttributeNames=["Unknown"])
        self.call("SendMessage", self.queue, is_refused=True)
        self.call("SendMessage", self.queue, is_refused=True, MessageBody="body", DelaySeconds=901)
        self.call("DeleteMessage", self.queue, is_refused=True, ReceiptHandle="invalid")
        self.call("ListMessageMoveTasks", is_refused=True, SourceArn=arn("tour-missing"))

    def run(self):
        for visit in (self.visit_queues, self.visit_messages, self.visit_move_tasks, self.visit_errors):
            visit()
        self.call("PurgeQueue", self.fifo)
        for queue in (self.queue, self.dead, self.fifo):
            self.call("DeleteQueue", queue)
        return self.names


def names(stand):
    """The actions, response fields, attributes and error codes. The metrics of SQS requests also appear only after these calls."""
    return Tour(stand, "JSON").run() | Tour(stand, "Query").run()
