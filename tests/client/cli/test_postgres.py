"""Tests of ``durable-streams postgres`` that need no database: settings, secrecy of the password, and progress."""

import logging
from pathlib import Path

import pytest

from durable_streams_client.cli.main import main
from durable_streams_client.cli.postgres import DSN_ENV
from durable_streams_client.cli.postgres_sync import ProgressReporter
from durable_streams_client.postgres import SyncStatus

UNREACHABLE = "postgresql://app:hunter2@127.0.0.1:1/app"


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["sync", "--table", "t", "--stream", "s"], f"pass --dsn or --dsn-file, or set {DSN_ENV}"),
        (["sync", "--dsn", "dbname=a", "--table", "t"], "pass --stream"),
        (["sync", "--dsn", "dbname=a", "--stream", "s"], "pass --table"),
        (["sync", "--dsn", "dbname=a", "--stream", "s", "--table", "a.b.c"], "SCHEMA.TABLE"),
        (["sync", "--dsn", "dbname=a", "--stream", "s", "--table", "a,b"], "--table A --table B"),
        (["sync", "--config", "missing.toml"], "missing.toml: No such file"),
        (["sync", "--tabel", "t"], "unrecognized arguments: --tabel"),
        (["sync", "--dsn", "dbname=a", "--stream", "org/{id}", "--table", "t"], "belong in a table's stream"),
        (["setup", "--dsn", "dbname=a", "--stream", "s"], "pass --table"),
        (["verify", "--dsn", "dbname=a", "--table", "t"], "pass --stream"),
        (["status", "--dsn", "dbname=a"], "pass --stream, --slot or --config"),
    ],
)
def test_usage_error_names_the_fix(argv: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["postgres", *argv], {}) == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    "argv",
    [
        ["--dsn", UNREACHABLE, "sync"],
        ["sync", UNREACHABLE],
        ["sync", "--table", "t", UNREACHABLE],
        ["sync", f"--config={UNREACHABLE}"],
        ["sync", "--dsn-file", "host=db password=hunter2"],
        ["sync", "--dsn", "dbname=a", "--stream", "s", "--table", "t", f"DSN={UNREACHABLE}"],
        ["sync", "--dsn-file", f"jdbc:{UNREACHABLE}"],
        ["sync", "--target", UNREACHABLE],
        ["sync", "--dsn", "host=db", "password=hunter2"],
        ["sync", "--dsn", "postgresql://app:a", "hunter2@db/app"],
        ["sync", "--dsn", "postgresql://app:hunter2%@db/app", "--table", "t", "--stream", "s"],
        ["sync", "--password", "hunter2"],
        ["status", "--dsn", UNREACHABLE, "--stream", "s"],
        ["setup", "--dsn", UNREACHABLE, "--stream", "s", "--table", "t"],
        ["drop", "--dsn", UNREACHABLE, "--stream", "s", "--yes"],
    ],
)
def test_errors_omit_password(argv: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["postgres", *argv], {}) in (1, 2)
    assert "hunter2" not in "".join(capsys.readouterr())


def test_dsn_comes_from_flag_then_environment_then_config(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "postgres.toml"
    dsn_file = tmp_path / "dsn"
    config.write_text('stream = "s"\ndsn = "host=127.0.0.1 port=1"')
    dsn_file.write_text("postgresql://127.0.0.1:3/app\n")
    environ = {DSN_ENV: "host=127.0.0.1 port=2"}
    for port, flags, variables in ((1, [], {}), (2, [], environ), (3, ["--dsn-file", str(dsn_file)], environ)):
        assert main(["postgres", "status", "--config", str(config), *flags], variables) == 1
        assert f"port {port} failed" in capsys.readouterr().err


def test_terminal_shows_bar_that_log_records_do_not_overwrite(capsys: pytest.CaptureFixture[str]) -> None:
    reporter = ProgressReporter(has_terminal=True)
    reporter.report(SyncStatus("snapshot", "public.todos", 1000, 4000), now_s=0)
    assert "25%  1,000 of ~4,000 rows  public.todos" in capsys.readouterr().err
    reporter.emit(logging.makeLogRecord({"msg": "snapshot complete"}))
    assert capsys.readouterr().err.endswith(" \rsnapshot complete\n")


def test_progress_is_logged_periodically_without_terminal(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    reporter = ProgressReporter(has_terminal=False)
    for now_s in range(80):
        reporter.report(SyncStatus("snapshot" if now_s < 12 else "streaming"), now_s)
    assert caplog.messages == ["snapshot progress", "snapshot progress", "replication progress"]
