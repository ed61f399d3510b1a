"""Run the official conformance suite against a running server, or against a new one if no URL is given."""

import argparse
import contextlib
import sys

from tests.conformance import runner
from tests.support.server_process import running_server


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.conformance", description=__doc__)
    parser.add_argument("--url", help="base URL of a running server that uses the SETTINGS in runner.py")
    parser.add_argument("--runs", type=int, default=1, help="number of consecutive runs (default 1)")
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        url = options.url or stack.enter_context(running_server(**runner.SETTINGS)).url
        outcomes = []
        for number in range(1, options.runs + 1):
            outcome = runner.run(url)
            outcomes.append(outcome)
            print(f"run {number} of {options.runs}, {outcome.seconds:.1f} s, {'green' if outcome.green else 'RED'}")
            for problem in outcome.problems:
                print(f"- {problem}")
            print(outcome, flush=True)
        return 0 if outcomes and all(outcome.green for outcome in outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
