"""Entry point for ``python -m durable_streams_client.cli``."""

import sys

from durable_streams_client.cli.main import main

sys.exit(main())
