"""Run a fuzzing campaign: ``python -m tests.fuzz [--minutes M | --inputs N] [TARGET ...]``."""

import argparse
import contextlib
import importlib.util
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from tests.fuzz import minimize
from tests.fuzz.engine import Target, format_regression_test, mutations
from tests.fuzz.targets import TARGETS

CACHE_DIR = Path(".cache/fuzz")
INPUT_TIMEOUT_S = 20
"""An input that takes longer than this counts as a failure."""
RSS_LIMIT_MB = 2048


@dataclass
class Report:
    """The results for one target."""

    target: Target
    inputs: int = 0
    seconds: float = 0.0
    edges: int = 0
    failures: list[str] = field(default_factory=list)

    def format_row(self) -> str:
        rate = self.inputs / self.seconds if self.seconds else 0
        edges = str(self.edges) if self.edges else "-"
        failures = len(self.failures)
        return f"{self.target.name:<14}{self.inputs:>12,}{self.seconds:>9.0f}{rate:>11,.0f}{edges:>8}{failures:>7}"


HEADER = f"{'target':<14}{'inputs':>12}{'seconds':>9}{'inputs/s':>11}{'edges':>8}{'failed':>7}"


def main() -> int:
    options = parse_arguments()
    selected = [TARGETS[name] for name in options.targets] or list(TARGETS.values())
    seed = options.seed if options.seed is not None else time.time_ns() % 2**31 + 1
    guided = importlib.util.find_spec("atheris") is not None and not options.mutations
    print(f"seed {seed}; {'atheris' if guided else 'seeded mutations, no coverage'}", flush=True)
    print(HEADER, flush=True)
    total_weight = sum(target.weight for target in selected)
    reports = []
    for target in selected:
        share = target.weight / total_weight
        budget = Budget(
            int(options.inputs * share) if options.inputs else None,
            options.minutes * 60 * share if options.minutes else None,
        )
        report = (run_guided if guided else run_mutations)(target, budget, seed)
        reports.append(report)
        print(report.format_row(), flush=True)
        for failure in report.failures:
            print(f"\n{failure}\n", flush=True)
        if options.keep:
            print(
                f"    corpus: {minimize.update_corpus(target, cache_dir(target, 'corpus'))} inputs plus the seeds",
                flush=True,
            )
    total = sum(report.inputs for report in reports)
    print(f"{'total':<14}{total:>12,}{sum(report.seconds for report in reports):>9.0f}")
    return 1 if any(report.failures for report in reports) else 0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make fuzz", description=__doc__)
    limit_group = parser.add_mutually_exclusive_group()
    limit_group.add_argument(
        "--minutes", type=float, help="total duration for all targets (default: 10, unless --inputs)"
    )
    limit_group.add_argument("--inputs", type=int, help="total number of inputs for all targets")
    parser.add_argument("--seed", type=int, help="random seed, at least 1 (default: derived from the current time)")
    parser.add_argument("--mutations", action="store_true", help="use seeded mutations instead of atheris")
    parser.add_argument("--keep", action="store_true", help="save inputs that add coverage to tests/fuzz/corpus")
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=", ".join(TARGETS))
    options = parser.parse_args()
    if unknown := set(options.targets) - set(TARGETS):
        parser.error(f"unknown targets: {', '.join(sorted(unknown))}")
    if not options.minutes and not options.inputs:
        options.minutes = 10.0
    return options


@dataclass(frozen=True)
class Budget:
    """One target's share of the campaign, as a number of inputs or a duration."""

    inputs: int | None
    seconds: float | None


def cache_dir(target: Target, kind: str) -> Path:
    path = CACHE_DIR / target.name / kind
    path.mkdir(parents=True, exist_ok=True)
    return path


# --- Coverage-guided fuzzing with atheris


def run_guided(target: Target, budget: Budget, seed: int) -> Report:
    corpus = cache_dir(target, "corpus")
    artifacts = cache_dir(target, "found")
    for number, data in enumerate(target.corpus()):
        (corpus / f"seed-{number}").write_bytes(data)
    for stale_artifact in artifacts.iterdir():
        stale_artifact.unlink()
    log = CACHE_DIR / target.name / "log"
    flags = [
        f"-seed={seed}",
        f"-max_len={target.max_len}",
        f"-timeout={INPUT_TIMEOUT_S}",
        f"-rss_limit_mb={RSS_LIMIT_MB}",
        f"-artifact_prefix={artifacts}/",
        *([f"-dict={write_dictionary(target)}"] if target.tokens else []),
        "-print_final_stats=1",
        f"-runs={budget.inputs}" if budget.inputs is not None else f"-max_total_time={int(budget.seconds or 1)}",
        str(corpus),
    ]
    command = [sys.executable, "-W", "error", "-m", "tests.fuzz.atheris_runner", target.name, *flags]
    start_time = time.monotonic()
    # libFuzzer exits without running atexit handlers, so the targets' temporary files are removed here.
    with log.open("wb") as output, tempfile.TemporaryDirectory() as temporary:
        environment = {**os.environ, "TMPDIR": temporary}
        code = subprocess.run(command, stdout=output, stderr=output, env=environment, check=False).returncode
    report = Report(target, seconds=time.monotonic() - start_time)
    log_text = log.read_text(errors="replace")
    report.inputs = last_number(rb"stat::number_of_executed_units: *(\d+)", log_text)
    report.edges = last_number(rb"cov: (\d+)", log_text)
    report.failures = [
        reproduce(target, path) for path in sorted(artifacts.iterdir()) if not path.name.startswith("slow")
    ]
    if code and not report.failures:
        report.failures.append(f"the fuzzer exited with code {code}; see {log}:\n{log_text[-2000:]}")
    return report


def last_number(pattern: bytes, log_text: str) -> int:
    numbers = re.findall(pattern.decode(), log_text)
    return int(numbers[-1]) if numbers else 0


def write_dictionary(target: Target) -> Path:
    """Write the target's tokens as a libFuzzer dictionary and return its path."""
    path = CACHE_DIR / target.name / "tokens"
    lines = ["".join(f"\\x{byte:02x}" for byte in token) for token in dict.fromkeys(target.tokens) if len(token) <= 64]
    path.write_text("".join(f'"{line}"\n' for line in lines), "ascii")
    return path


def reproduce(target: Target, path: Path) -> str:
    """Rerun an input that the fuzzer saved, and return the source of a test that reproduces the failure."""
    data = path.read_bytes()
    try:
        with fail_on_timeout():
            target.check(data)
    except Exception as error:  # Any exception is a failure to report.
        return format_regression_test(target, data, f"{type(error).__name__}: {error}")
    return format_regression_test(target, data, f"{path.name}: does not fail when run alone")


# --- Seeded mutations, without atheris


def run_mutations(target: Target, budget: Budget, seed: int) -> Report:
    report = Report(target)
    start_time = time.monotonic()
    for data in islice(mutations(target, seed), budget.inputs):
        report.inputs += 1
        try:
            with fail_on_timeout():
                target.check(data)
        except Exception as error:  # Any exception is a failure to report.
            report.failures.append(format_regression_test(target, data, f"{type(error).__name__}: {error}"))
            break
        report.seconds = time.monotonic() - start_time
        if budget.seconds is not None and report.seconds >= budget.seconds:
            break
    return report


@contextlib.contextmanager
def fail_on_timeout() -> Iterator[None]:
    """Raise ``TimeoutError`` in the block if it runs longer than ``INPUT_TIMEOUT_S``."""

    def expired(*_: object) -> None:
        raise TimeoutError(f"input took more than {INPUT_TIMEOUT_S} s")

    previous_handler = signal.signal(signal.SIGALRM, expired)
    signal.setitimer(signal.ITIMER_REAL, INPUT_TIMEOUT_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)


if __name__ == "__main__":
    os.environ.pop("PYTHONWARNINGS", None)
    sys.exit(main())
