"""The gate reports every failure, keeps the order of its steps, and leaves no process behind."""

import os
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

GATE = Path(__file__).resolve().parents[2] / ".ci/gate"
sys.path.append(str(GATE))

from schedule import CAPACITY, Step, with_needs  # noqa: E402
from steps import STEPS, select  # noqa: E402


class Running(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def start(self, *steps: Step) -> subprocess.Popen[str]:
        program = f"from schedule import Gate, Step; raise SystemExit(Gate({steps!r}).run())"
        variables = os.environ | {"PYTHONPATH": str(GATE), "TMPDIR": str(self.home)}
        gate = subprocess.Popen([sys.executable, "-B", "-c", program], cwd=self.home, env=variables, stdout=subprocess.PIPE, text=True)
        self.enterContext(gate)
        self.addCleanup(gate.terminate)
        return gate

    def finish(self, gate: subprocess.Popen[str], code: int) -> str:
        output = gate.communicate(timeout=120)[0]
        self.assertEqual(gate.returncode, code, output)
        return output

    def test_a_failure_stops_only_the_steps_that_need_it(self) -> None:
        gate = self.start(
            Step("broken", "", "echo the reason; false; true"),
            Step("child", "", "touch child", needs=("broken",)),
            Step("grandchild", "", "touch grandchild", needs=("child",)),
            Step("later", "", "echo it ran", after=("broken", "child", "unselected")),
            Step("killed", "", "kill -9 $$"),
        )
        output = self.finish(gate, 1)
        for line in ("the reason", "it ran", "broken +FAILED .* s", "child +not run", "later +passed .* s", "killed +FAILED .* s"):
            self.assertRegex(output, f"(?m)^{line}$")
        self.assertTrue(output.endswith("\n.ci/run broken child grandchild killed\n"), output)
        self.assertEqual(list(self.home.glob("*child")), [])

    def test_steps_overlap_only_if_their_loads_fit(self) -> None:
        meeting = "touch {}; until [[ -e {} ]]; do sleep 0.05; done; touch {}"
        gate = self.start(
            Step("left", "", meeting.format("a", "b", "left"), load=CAPACITY // 2),
            Step("right", "", meeting.format("b", "a", "right"), load=CAPACITY // 2),
            Step("alone", "", "ls left right", load=CAPACITY),
        )
        self.assertNotIn(".ci/run", self.finish(gate, 0))
        self.assertEqual(list(self.home.glob("regent-gate-*")), [])

    def test_an_interrupt_ends_even_a_process_that_has_left_its_step(self) -> None:
        orphan = "setsid --fork bash -c 'echo orphan $$; exec sleep 600'"
        gate = self.start(Step("slow", "", f"trap 'touch cleaned' EXIT; {orphan}; sleep 600"), Step("next", "", "true", after=("slow",)))
        assert gate.stdout
        pid = next(line.split()[1] for line in gate.stdout if line.startswith("orphan"))
        gate.send_signal(signal.SIGINT)
        self.assertRegex(self.finish(gate, 130), r"slow +interrupted .*\nnext +not run\n")
        self.assertFalse(Path("/proc", pid).exists())
        self.assertTrue((self.home / "cleaned").exists())


class Selecting(unittest.TestCase):
    def test_a_step_brings_what_it_needs(self) -> None:
        steps = [Step("a", "", ""), Step("b", "", "", needs=("a",)), Step("c", "", ""), Step("d", "", "", needs=("b",), after=("c",))]
        self.assertEqual([step.name for step in with_needs(steps, ["d"])], ["a", "b", "d"])

    def test_every_step_of_the_gate_can_start(self) -> None:
        earlier: set[str] = set()
        for step in STEPS:
            self.assertLessEqual({*step.needs, *step.after}, earlier, step.name)
            self.assertLessEqual(step.load, CAPACITY)
            self.assertNotIn(step.name, earlier)
            earlier.add(step.name)

    def test_only_the_packages_of_the_selected_steps_are_installed(self) -> None:
        script = next(step.script for step in select(["examples"]) if step.name == "packages")
        self.assertIn("default-jdk-headless", script)
        self.assertNotIn("awscli", script)

    def test_an_unknown_name_is_refused(self) -> None:
        ran = subprocess.run([GATE.parent / "run", "tests", "tset"], capture_output=True, text=True)
        self.assertEqual((ran.returncode, ran.stdout), (2, ""))
        self.assertIn("unknown step 'tset'. Choose from: ", ran.stderr)
