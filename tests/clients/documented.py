"""Runs the examples and the programs of the manual with the installed packages."""

import json
import shutil

import packages
import pages
from case import expect, wait_until

PAGES = ("README.md", "docs/start/getting-started.md", "clients/typescript/README.md", "clients/python/README.md")


def example(case, producer, consumer):
    orders = [{**order, "workSeconds": 0} for order in json.loads((packages.ROOT / "examples/orders.json").read_text())]
    case.path = "orders"
    case.request("DELETE", "/resources/queues/orders")
    case.exits(case.spawn(producer, json.dumps(orders)))
    before = case.output().count("billed")
    worker = case.spawn(consumer)
    wait_until("three billed orders", lambda: case.output().count("billed") == before + 3)
    case.stop(worker)
    expect("dead letters", list(case.dead_letters()), ["order-2"])


def program(case, command):
    before = case.output().count("ann@example.com")
    worker = case.spawn(command)
    wait_until(f"the output of {command}", lambda: case.output().count("ann@example.com") > before)
    case.stop(worker)


def scenario(node, pythons, go_example):
    def documented(case):
        """The examples and the programs in the manual run with each installed package"""
        example(case, *(["node", node / f"dist/{name}.js"] for name in ("producer", "consumer")))
        example(case, *go_example)
        folder = shutil.copytree(packages.ROOT / "examples/python", case.folder / "example")
        for python in pythons:
            example(case, [python, folder / "producer.py"], [python, folder / "consumer.py"])
        for page in PAGES:
            for _, language, text in pages.blocks(page):
                if language == "python" and "from regent_client" in text:
                    program(case, [pythons[0], "-c", text])
        # The build has checked their types. The manual runs them without a build.
        for source in node.glob("src/page*.ts"):
            program(case, ["node", source])

    return documented


def only_go(go_example):
    def documented(case):
        """The Go example runs"""
        example(case, *go_example)

    return documented


def typescript_programs():
    return [text for page in PAGES for _, language, text in pages.blocks(page) if language == "ts" and 'from "regent-client"' in text]
