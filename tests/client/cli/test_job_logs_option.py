"""Tests for ``durable-streams sub work --job-logs``, against a real node."""

import os
from uuid import uuid4

import pytest

from durable_streams_client import JobInfo, sync
from durable_streams_client.cli import main

pytestmark = pytest.mark.integration


class Builds:
    """A subscription, and the logs of its messages."""

    def __init__(self, client, target):
        self.client = client
        self._target = target
        self.name = uuid4().hex
        self.subscription = client.subscription(self.name)
        self.subscription.create(f"{self.name}/*")

    def append(self, stream, text):
        stream = self.client.stream(f"{self.name}/{stream}", content_type="text/plain")
        stream.create()
        stream.append(text)

    def work(self, script, prefix="logs/", max_attempts=1):
        options = ["--max-attempts", str(max_attempts), "--retry-delay", "10ms", "--idle", "10ms", "--job-logs", prefix]
        return main.main(["sub", "work", self.name, "--target", self._target, *options, "--", "sh", "-c", script])

    def open_log(self, stream):
        return self.client.stream(f"logs/{self.name}/{stream}", content_type="application/json")

    def read(self, log):
        return log.head().job, "".join(update.text for update in log.follow_log())


@pytest.fixture
def builds(target):
    with sync.Client(target) as client:
        yield Builds(client, target)


def test_each_message_has_its_own_log(builds, capfd):
    for text in ("one", "two"):
        builds.append("a", text)
    assert builds.work('echo "$DURABLE_STREAMS_LOG" >&2; cat') == 0
    output, errors = capfd.readouterr()
    logs = [builds.client.stream(path) for path in errors.split()]
    assert (output, logs[0].path) == ("onetwo", builds.open_log("a").path)
    for log, text in zip(logs, ("one", "two"), strict=True):
        job, content = builds.read(log)
        assert (job, content.replace(f"{log.path}\n", "")) == (JobInfo("completed", 1), text)


def test_job_fails_with_its_dead_letter_and_a_replay_runs_again(builds, capfd):
    builds.append("a", "one")
    assert builds.work("echo broken; exit 3", max_attempts=2) == 0
    assert builds.read(builds.open_log("a")) == (JobInfo("failed", 2, "exit status 3"), "broken\n")
    assert builds.subscription.replay(f"{builds.name}/a") == 1
    capfd.readouterr()
    assert builds.work("cat") == 0
    assert capfd.readouterr().out == "one"


def test_stop_during_the_last_attempt_leaves_the_job_interrupted(builds):
    builds.append("a", "one")
    assert builds.work(f"kill -TERM {os.getpid()}; exec sleep 60") == 130
    assert builds.open_log("a").head().job.status == "interrupted"
    assert builds.work("cat") == 0
    assert builds.read(builds.open_log("a")) == (JobInfo("completed", 2), "one")


def test_existing_stream_is_a_log_only_if_it_is_unused(builds, capfd):
    builds.open_log("pending").create()
    builds.open_log("cancelled").create(closed=True)
    builds.open_log("other").create(body={"kept": True})
    builds.open_log("ended").create()
    with builds.open_log("ended").attempt():
        pass
    for name in ("pending", "cancelled", "other", "ended"):
        builds.append(name, f"{name}\n")
    assert builds.work("cat") == 0
    assert sorted(capfd.readouterr().out.split()) == ["ended", "other", "pending"]
    assert builds.open_log("pending").head().job.status == "completed"
    assert not builds.open_log("other").head().closed


def test_prefix_must_be_a_directory_outside_the_subscription(builds, capfd):
    builds.append("a", "one")
    for prefix, cause in [("logs", "must end with a slash"), (f"{builds.name}/", "choose another prefix")]:
        assert builds.work("cat", prefix) != 0
        assert cause in capfd.readouterr().err
    assert builds.subscription.read().pending
