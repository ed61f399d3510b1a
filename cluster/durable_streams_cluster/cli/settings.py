"""The setting flags of ``serve``, ``config check`` and ``gateway``, and loading a configuration from all sources."""

import argparse
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NoReturn

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.config.environment import unknown_env_warnings
from durable_streams_cluster.config.node import move_listeners
from durable_streams_cluster.config.schema import ENV_PREFIX, Setting, reject_unknown_key
from durable_streams_cluster.config.server import ServerConfig
from durable_streams_cluster.config.sources import resolve
from durable_streams_common.home import expand_home
from durable_streams_common.text_files import NotUtf8Error, read_text

EPILOG = """\
Each setting can also be given as an environment variable (DURABLE_STREAMS_DATA_DIR=/data) or in the TOML file
(data-dir = "/data"). A flag overrides the environment, which overrides the file.

Many settings have no flag; durable-streams config check lists all node settings. For example:
  log.format, log.level  text or json; debug, info, warning or error (DURABLE_STREAMS_LOG_FORMAT=json)
  drain-timeout          how long in-flight requests may take to finish after SIGTERM (default 10s)
  console                false switches off the web console at /console/
  traces                 true exports OpenTelemetry traces
  proxy.*                the durable proxy (docs/guides/proxy.md)

Times: 500ms, 30s, 2m. Sizes: 16MiB, 1GB, or plain bytes. Port 0 selects a free port, which the ready line reports.

exit codes: 0 clean shutdown, 1 failure, 2 usage or configuration error, or a locked data directory
"""


def add_settings(parser: argparse.ArgumentParser, config_type: type[ServerConfig]) -> None:
    """Add ``--config``, ``--worker``, and a flag for each setting that has one."""
    parser.add_argument("--config", metavar="FILE", help="TOML file with the settings below")
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)  # Set by the supervising process.
    flags = [setting for setting in config_type.settings().values() if setting.has_flag]
    for title in dict.fromkeys(setting.group for setting in flags):
        group = parser.add_argument_group(title)
        for setting in (setting for setting in flags if setting.group == title):
            default = f" (default {setting.default})" if setting.default not in ("", "false") else ""
            flag = f"--{setting.key}"
            text = (setting.help + default).replace("%", "%%")
            if setting.type.kind == "switch":
                group.add_argument(flag, action="store_const", const="true", dest=setting.key, help=text)
            else:
                group.add_argument(flag, metavar=setting.type.metavar, dest=setting.key, help=text)


def load_config[ConfigT: ServerConfig](
    config_type: type[ConfigT], parser: argparse.ArgumentParser, argv: Sequence[str], environ: Mapping[str, str]
) -> tuple[ConfigT, int | None]:
    """Build a configuration from the flags, the environment and the file. Raises ConfigError.

    Returns:
        The configuration, and the value of ``--worker``.
    """
    settings = config_type.settings()
    options, unknown = parser.parse_known_args(argv)
    if unknown:
        _reject_argument(unknown[0], settings)
    flags = {key: value for key, value in vars(options).items() if key in settings and value is not None}
    path = options.config
    source = "flag --config"
    if path is None:
        path = environ.get(ENV_PREFIX + "CONFIG") or None
        source = f"environment {ENV_PREFIX}CONFIG"
    try:
        path = path and expand_home(path)
        text = None if path is None else read_text(path)
    except NotUtf8Error as error:
        raise ConfigError(f"{source}: {error}") from None
    except (OSError, ValueError) as error:
        raise ConfigError(f"{source}: cannot read {path}: {error}") from error
    values = resolve(settings, flags, environ, text, path or "").convert_paths(expand_home)
    if getattr(options, "base_port", None) is not None:
        values = move_listeners(values, options.base_port)
    config = config_type.from_values(values)
    return replace(config, warnings=(*unknown_env_warnings(environ), *config.warnings)), options.worker


def _reject_argument(argument: str, settings: Mapping[str, Setting]) -> NoReturn:
    """Raise ConfigError for an unknown argument. For a flag, suggest the most similar setting."""
    flag = argument.partition("=")[0]
    if flag in ("--port", "--host"):
        raise ConfigError(f"flag {flag}: unknown flag; set the listen address with --http HOST:PORT")
    if not flag.startswith("--"):
        raise ConfigError(f"unexpected argument {argument!r}")
    if (setting := settings.get(flag[2:])) is not None:
        raise ConfigError(f"flag {flag}: this setting has no flag; set {setting.env} or use the config file")
    reject_unknown_key(flag[2:], f"flag {flag}", [key for key, setting in settings.items() if setting.has_flag])
