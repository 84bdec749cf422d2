"""Checks that the OpenAPI document is valid, and that no response of a broker contradicts it.

The script starts a broker on a database of its own. It first sends a fixed tour of requests, which must get a successful response
from every operation. Then schemathesis generates valid and invalid requests, of which about half name data from the tour.
"""

import argparse
import json
import os
import pathlib
import subprocess
import sys

import openapi_spec_validator
import requests
import schemathesis
import tour

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "compatibility"))

from stand import SETTINGS, Stand  # noqa: E402

CHECKS = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
]
# Deletions remove the data of the tour, and switches make other routes return 503, so they are tested in later runs.
DELETIONS = "^(delete|postV1DlqDelete$)"
SWITCHES = "^postV1System(Maintenance|MaintenancePop|KvTimers)$"
SELECTIONS = [
    ("--exclude-operation-id-regex", f"{DELETIONS}|{SWITCHES}"),
    ("--include-operation-id-regex", DELETIONS),
    ("--include-operation-id-regex", SWITCHES),
]


def take_tour(url: str) -> dict[str, str]:
    """Validates the document and the responses of the tour, and returns the names and ids of the data that it stored."""
    session = requests.Session()
    session.trust_env = False
    document = session.get(f"{url}/openapi.json", timeout=60).json()
    openapi_spec_validator.validate(document)
    schema = schemathesis.openapi.from_dict(document)
    unreached = {f"{method.upper()} {path}" for path, item in document["paths"].items() for method in item}

    def send(method: str, target: str, body: object) -> requests.Response:
        response = session.request(method, url + target, json=body, timeout=60)
        operation = schema.find_operation_by_path(method, target.partition("?")[0])
        assert operation is not None, f"{method} {target} is not documented"
        operation.validate_response(response)
        if response.ok:
            unreached.discard(operation.label)
        return response

    known = tour.take(send)
    if unreached:
        raise SystemExit(f"the tour got no successful response from: {', '.join(sorted(unreached))}")
    print("the document is valid, and every operation returned a successful response that matches it", flush=True)
    return known


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=pathlib.Path, help="the broker to check")
    parser.add_argument("--examples", type=int, default=200, help="random requests per operation; 0 sends only the tour")
    arguments = parser.parse_args()
    # Limits can be set only on a broker that separates tenants.
    SETTINGS.update(QUEEN_TENANCY_HEADER="true", QUEEN_KV_TRUSTED_PROXY="true")
    with Stand(arguments.binary.resolve()) as stand:
        stand.start_broker()
        url = f"http://127.0.0.1:{stand.port}"
        variables = {
            **os.environ,
            "KNOWN_VALUES": json.dumps(take_tour(url)),
            "SCHEMATHESIS_HOOKS": str(HERE / "hooks.py"),
            "NO_PROXY": "127.0.0.1",
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        if arguments.examples == 0:
            return
        command = [
            str(pathlib.Path(sys.executable).with_name("schemathesis")),
            *("run", f"{url}/openapi.json", "--checks", ",".join(CHECKS), "--phases", "coverage,fuzzing"),
            *("--max-examples", str(arguments.examples), "--request-timeout", "60", "--suppress-health-check", "all"),
        ]
        runs = [subprocess.run([*command, *selection], env=variables, cwd=stand.site.dir, check=False) for selection in SELECTIONS]
        if any(run.returncode != 0 for run in runs):
            raise SystemExit("schemathesis found a response that contradicts the document")


if __name__ == "__main__":
    main()
