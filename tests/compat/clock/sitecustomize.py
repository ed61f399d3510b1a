"""A startup hook that shifts the wall clock of a node and its shard processes to the date of a fixture."""

import os
import time

_SHIFT_NS = int(os.environ["FIXTURE_CLOCK_SHIFT_NS"])
_real_time_ns = time.time_ns
time.time_ns = lambda: _real_time_ns() + _SHIFT_NS
