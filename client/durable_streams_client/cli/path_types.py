"""argparse ``type`` functions for local paths. Unlike those in ``argtypes``, they read the file system."""

from durable_streams_client.cli.argtypes import from_parser
from durable_streams_common.home import expand_home

local_path = from_parser(expand_home)
"""Parses the path of a file or directory. Shells do not expand the ``~`` in ``--flag=~/file``."""
