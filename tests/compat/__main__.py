"""Generate the fixture for the current feature level: ``python -m tests.compat``."""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from durable_streams_cluster.raft import FEATURE_LEVEL
from tests.compat.content import build, describe_sync

HERE = Path(__file__).parent


def main() -> int:
    target = HERE / f"level-{FEATURE_LEVEL}"
    if target.exists():
        print(f"{target.name} already exists; merged fixtures must not be regenerated", file=sys.stderr)
        return 2
    with tempfile.TemporaryDirectory() as scratch:
        data = Path(scratch) / "data"
        asyncio.run(build(data))
        for runtime_file in [*data.rglob("LOG*"), *data.rglob("lock"), *data.rglob("LOCK")]:
            runtime_file.unlink()
        shutil.copytree(data, target / "data")
        (target / "content.jsonl").write_text(describe_sync(data))
    return 0


if __name__ == "__main__":
    sys.exit(main())
