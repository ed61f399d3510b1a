"""The `make planted` command, which checks that every planted bug is caught.

It runs the recorded detector of each bug, and searches for another only if that one misses the bug.
"""

import argparse
import os
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor, as_completed

from tests.mutation.bugs import PATCHES, load_detectors, save_detectors
from tests.mutation.detect import detect


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("bugs", nargs="*", metavar="BUG", choices=[[], *PATCHES], default=[], help="default: all")
    parser.add_argument("--record", action="store_true", help="write new detectors to detectors.toml")
    parser.add_argument("--limit", type=int, default=200, help="seeds or power cuts per search (default %(default)s)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="bugs to check at a time (default: one per core)"
    )
    options = parser.parse_args()
    detectors = load_detectors()
    missed = []
    changed = 0
    pool = ThreadPoolExecutor(options.jobs)
    try:
        checks = {pool.submit(detect, bug, detectors.get(bug), options.limit): bug for bug in options.bugs or PATCHES}
        for check in as_completed(checks):
            bug = checks[check]
            error = check.exception()
            detection = None if error else check.result()
            if detection is None:
                missed.append(bug)
                print(f"MISSED {bug}: {error or 'no detector fails'}", flush=True)
                continue
            print(f"caught {bug} = {detection.detector}: {textwrap.shorten(detection.failure, 120)}", flush=True)
            if detection.detector != detectors.get(bug):
                changed += 1
                print(f"  new detector; the recorded one is {detectors.get(bug)}", flush=True)
                detectors[bug] = detection.detector
                if options.record:
                    save_detectors(detectors)
    finally:
        pool.shutdown(cancel_futures=True)
    if changed:
        print(
            f"{changed} new detectors",
            "recorded" if options.record else "found: `make planted ARGS=--record` saves them",
        )
    print(f"planted: {len(checks) - len(missed)} passed, {len(missed)} failed", *missed, sep="\n")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
