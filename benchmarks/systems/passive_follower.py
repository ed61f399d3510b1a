"""The ``durable-streams`` command, with an election timeout that never expires.

A leader under Callgrind can stall for many seconds, and ordinary followers would replace it.
"""

import sys
from unittest.mock import patch

from durable_streams_client.cli.main import main
from durable_streams_cluster.raft.state import RaftState

if __name__ == "__main__":
    with (
        patch.object(RaftState, "random_election_timeout", lambda _: sys.maxsize),
        patch.object(RaftState, "suspect_leader", lambda _: None),
    ):
        sys.exit(main())
