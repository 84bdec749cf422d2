"""Runs the named steps of the CI gate and those that they need, or all steps. A failure stops only the steps that need the failed one."""

import argparse
import os
import sys

from schedule import Gate
from steps import STEPS, select


def main() -> int:
    parser = argparse.ArgumentParser(prog=".ci/run", usage="%(prog)s [--list | STEP... | --long [--list | PART...]]", description=__doc__)
    parser.add_argument("--list", action="store_true", help="print the names of the steps")
    parser.add_argument("names", nargs="*", metavar="STEP", help="a step to run")
    arguments = parser.parse_args()
    known = [step.name for step in STEPS]
    for name in arguments.names:
        if name not in known:
            parser.error(f"unknown step '{name}'. Choose from: {' '.join(known)}")
    if arguments.list:
        print("\n".join(f"{step.name:<20}{step.summary}" for step in STEPS))
        return 0
    # The scripts use the binaries of the step `build`. Otherwise they would wait for clippy to unlock the build folder.
    os.environ["REGENT_BUILT"] = "1"
    return Gate(select(arguments.names or known)).run()


if __name__ == "__main__":
    sys.exit(main())
