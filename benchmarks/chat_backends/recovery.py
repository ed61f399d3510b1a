"""Measure how fast the answers of a scripted agent resume, with the default recovery settings.

The first process answers 100 pages, and gets SIGTERM. The second continues the answers, and gets SIGKILL while its
worker delivers their next jobs. The third finishes them. An answer has resumed when the next process starts a tool.
The delay is negative if that happens before the previous process has exited.

The benchmark fails if an answer waits more than 45 seconds after SIGTERM or 60 seconds after SIGKILL. It also fails if
an answer does not finish, if a tool with a stored result runs again, or if a job remains.
"""

import argparse
import contextlib
import math
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

import httpx

from benchmarks.chat_backends.backend import STEP_COUNT, STEPS_PER_RESPONSE, TOKEN_TTL_S
from benchmarks.chat_backends.deployment import Deployment, running_deployment
from durable_streams_client import Tls, sync, tokens
from tests.support.server_process import LOOPBACK, READY_TIMEOUT_S, ROOT, Process, wait_until

LANGUAGES = ("python", "typescript")
CHAT_IDS = [f"chat-{index}" for index in range(100)]
"""Each chat belongs to a user with the same name."""
QUESTION = {"id": "question", "role": "user", "parts": [{"type": "text", "text": "Work."}]}
CONCURRENT_QUESTIONS = 10
MAX_RESUME_DELAYS_S = {"SIGTERM": 45, "SIGKILL": 60}
"""After SIGKILL, an answer cannot resume until its lease has expired."""
JOBS_TIMEOUT_S = 120
JOBS_POLL_INTERVAL_S = 0.5


class ToolRun(NamedTuple):
    chat_id: str
    step: int
    call_id: str
    started_at_s: float


def parse_tool_runs(backend: Process) -> list[ToolRun]:
    """Return the tool runs in the output that has been read. After the process's exit, that is all output."""
    rows = [line.split() for line in backend.stdout_lines if line.startswith("tool ")]
    return [ToolRun(chat_id, int(step), call_id, float(at_s)) for _, chat_id, step, call_id, at_s in rows]


def ask(http: httpx.Client, port: int, chat_id: str) -> httpx.Response:
    """Send a page's question, and leave its response open."""
    body = {"id": chat_id, "messages": [QUESTION]}
    request = http.build_request("POST", f"http://{LOOPBACK}:{port}/api/chat", headers={"user": chat_id}, json=body)
    return http.send(request, stream=True).raise_for_status()


def wait_for_hanging_tools(backend: Process) -> None:
    """Wait until the process has reached the tool that hangs in each chat."""
    counts = dict.fromkeys(CHAT_IDS, 0)
    while min(counts.values()) <= STEPS_PER_RESPONSE:
        chat_id = backend.wait_line("tool ").split()[1]
        counts[chat_id] += 1


def connect(deployment: Deployment) -> sync.Client:
    key = tokens.signing_key(deployment.secure_dir / "auth.toml")
    token = tokens.mint(key, all="*", subject="backend", ttl_s=TOKEN_TTL_S)
    tls = Tls(str(deployment.secure_dir / "ca.crt"))
    return sync.Client(f"{LOOPBACK}:{deployment.node.ports['grpc']}", token=token, tls=tls)


def count_deliveries_in_flight(client: sync.Client) -> int:
    return sum(job.checkpoint.running for job in client.subscription("answers-chats").read().streams)


def check_jobs(client: sync.Client) -> list[str]:
    """Wait until no job or dead letter remains, and return the failures."""
    deadline_s = time.monotonic() + JOBS_TIMEOUT_S
    while job_count := client.measure_prefix("answer-jobs/").streams:
        if time.monotonic() > deadline_s:
            return [f"{job_count} jobs remain after {JOBS_TIMEOUT_S} s"]
        time.sleep(JOBS_POLL_INTERVAL_S)
    return []


def check_delays(signal_name: str, exited_at_s: float, successor: Process) -> list[str]:
    """Print the delays from a process's exit until its answers resumed, and return the failures."""
    delays_s = dict.fromkeys(CHAT_IDS, math.inf)
    for run in parse_tool_runs(successor):
        delays_s[run.chat_id] = min(delays_s[run.chat_id], run.started_at_s - exited_at_s)
    median_s = statistics.median(delays_s.values())
    print(f"  resumed after {signal_name}: median {median_s:.1f} s, maximum {max(delays_s.values()):.1f} s")
    max_delay_s = MAX_RESUME_DELAYS_S[signal_name]
    if late_count := sum(delay_s > max_delay_s for delay_s in delays_s.values()):
        return [f"{late_count} answers did not resume within {max_delay_s} s after {signal_name}"]
    return []


def check_answer(chat_id: str, answer: dict[str, Any], runs: list[ToolRun]) -> list[str]:
    """Compare a stored answer with its tool runs, and return the failures."""
    status = answer["metadata"]["responseStatus"]
    stored_ids = [part["toolCallId"] for part in answer["parts"] if part.get("state") == "output-available"]
    if status != "finished" or len(stored_ids) != STEP_COUNT:
        return [f"{chat_id} is {status} with {len(stored_ids)} tool results"]
    # Only the last run of a step may have a stored result. A return to an earlier step means that a result was lost.
    last_ids = {run.step: run.call_id for run in runs}
    steps = [run.step for run in runs]
    if stored_ids != list(last_ids.values()) or steps != sorted(steps):
        return [f"{chat_id} repeated a tool whose result was stored; it ran the steps {steps}"]
    return []


def measure(language: str) -> list[str]:
    """Interrupt the answers twice, print the measurements, and return the failures."""
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(running_deployment(f"{language}-agent", ROOT))
        second = stack.enter_context(first.running_successor())
        client = stack.enter_context(connect(first))
        http = stack.enter_context(httpx.Client(limits=httpx.Limits(), timeout=READY_TIMEOUT_S, trust_env=False))
        with ThreadPoolExecutor(CONCURRENT_QUESTIONS) as pool:
            for response in pool.map(partial(ask, http, first.port), CHAT_IDS):
                stack.callback(response.close)
        wait_for_hanging_tools(first.backend)
        first.backend.terminate(READY_TIMEOUT_S)
        terminated_at_s = time.time()

        wait_for_hanging_tools(second.backend)
        wait_until(lambda: count_deliveries_in_flight(client) > 0, "the worker delivered no further job")
        second.backend.kill()
        killed_at_s = time.time()
        print(f"  deliveries in flight at SIGKILL: {count_deliveries_in_flight(client)}", flush=True)

        # If the third process started earlier, it could receive the jobs in place of the second.
        third = stack.enter_context(second.running_successor())
        failures = check_jobs(client)
        answers = {}
        for chat_id in CHAT_IDS:
            response = http.get(f"http://{LOOPBACK}:{third.port}/api/chat/{chat_id}", headers={"user": chat_id})
            answers[chat_id] = response.raise_for_status().json()["messages"][-1]

    failures += check_delays("SIGTERM", terminated_at_s, second.backend)
    failures += check_delays("SIGKILL", killed_at_s, third.backend)
    runs = [run for deployment in (first, second, third) for run in parse_tool_runs(deployment.backend)]
    print(f"  tool runs: {len(runs):,} for {len(CHAT_IDS) * STEP_COUNT:,} steps")
    for chat_id, answer in answers.items():
        failures += check_answer(chat_id, answer, [run for run in runs if run.chat_id == chat_id])
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--languages", nargs="+", choices=LANGUAGES, default=LANGUAGES, help="default: all")
    failures = []
    for language in parser.parse_args().languages:
        print(language, flush=True)
        failures += [f"{language}: {failure}" for failure in measure(language)]
    if failures:
        sys.exit("\n".join(failures))
    print("All answers finished, no tool with a stored result ran again, and no job remains.")


if __name__ == "__main__":
    main()
