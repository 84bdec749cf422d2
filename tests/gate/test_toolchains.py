"""A toolchain that is too old gets an error that says how to update it, before anything is installed or built."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPTS = Path(__file__).resolve().parents[2] / ".ci"


def run(script: str, program: str, version: str) -> subprocess.CompletedProcess[str]:
    """Runs the script while `program` reports this version."""
    with tempfile.TemporaryDirectory() as folder:
        (fake := Path(folder, program)).write_text(f"#!/bin/sh\necho '{version}'\n")
        fake.chmod(0o755)
        variables = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"}
        return subprocess.run([SCRIPTS / script], env=variables, capture_output=True, text=True)


class Toolchains(unittest.TestCase):
    def test_an_old_rust_is_named(self) -> None:
        # As a text or a decimal number, this version would count as newer than 1.100.
        ran = run("setup", "rustc", "rustc 1.93.0 (254b59607 2026-01-19)")
        self.assertEqual(ran.returncode, 1)
        self.assertRegex(ran.stderr, r"Rust 1\.93\.0 is too old\. Install Rust 1\.\d+ or newer \(rustup update")

    def test_an_old_node_is_named(self) -> None:
        ran = run("check-node", "node", "v8.17.0")
        self.assertEqual(ran.returncode, 1)
        self.assertRegex(ran.stderr, r"Node\.js 8\.17\.0 is too old\. Install Node\.js \d+.*nodejs\.org")
