"""A blocking consumer that resumes from its committed offset after a restart.

python examples/worker.py 127.0.0.1:4438
"""

import sys
import tempfile
from pathlib import Path

from durable_streams_client import FileOffsetStore
from durable_streams_client.sync import Client, Stream


def process_jobs(jobs: Stream, offsets_file: Path, max_jobs: int) -> list[int]:
    """Process up to ``max_jobs`` jobs, committing the offset after each one."""
    done: list[int] = []
    with jobs.consume(store=FileOffsetStore(offsets_file), name="worker-1", max_bytes=1) as consumer:
        for page in consumer:
            done += [job["number"] for job in page.json()]
            consumer.commit()
            if len(done) >= max_jobs:
                break
    return done


def main(target: str) -> None:
    with Client(target) as client, tempfile.TemporaryDirectory() as directory:
        jobs = client.stream("examples/jobs")
        jobs.create(content_type="application/json")
        for number in range(5):
            jobs.append({"number": number})
        jobs.close()
        offsets_file = Path(directory) / "offsets.json"
        print("first run:", process_jobs(jobs, offsets_file, max_jobs=2))
        print("second run:", process_jobs(jobs, offsets_file, max_jobs=99))
        jobs.delete()


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:4438")
