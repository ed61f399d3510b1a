"""The response of the long-running offline commands to SIGINT."""

from unittest import mock

import pytest

from durable_streams_client.cli import main


@pytest.mark.parametrize(
    ("arguments", "function"),
    [
        (["restore", "repository", "data"], "restore.operations.open_existing_repository"),
        (["verify", "data"], "restore.inspect_data_dir"),
        (["repair-bucket", "repository"], "repair_bucket.open_existing_repository"),
    ],
)
def test_interrupted_command_names_next_step(
    arguments: list[str], function: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with (
        mock.patch(f"durable_streams_cluster.cli.{function}", side_effect=KeyboardInterrupt),
        mock.patch.object(main, "die_of_sigint") as die_of_sigint,
    ):
        assert main.main(["admin", *arguments], environ={}) == 130
    die_of_sigint.assert_called_once()
    assert "interrupted. Next step: run the command again" in capsys.readouterr().err
