"""SeaweedFS and PostgreSQL on the address of the Kubernetes node, where pods can reach them.

Usage: ``python -m tests.kubernetes.backends``

Once both are ready, the program prints their ``AWS_*`` variables and ``POSTGRES_DSN`` as one line of JSON. It then
inserts the rows 0, 1, 2, ... into the table ``numbers`` until standard input closes.
"""

import itertools
import json
import select
import sys
from pathlib import Path

from durable_streams_client.testing.postgres import running_postgres
from tests.support.postgres import SETTINGS, Database
from tests.support.seaweedfs import running_seaweedfs

NODE_IP = "10.244.0.1"
"""As in ``node.sh``. The address exists only in the cluster's network namespace."""
PAUSE_S = 0.25


def main() -> None:
    with (
        running_seaweedfs(Path("seaweedfs").resolve(), NODE_IP) as seaweedfs,
        running_postgres(settings=SETTINGS | {"listen_addresses": f"127.0.0.1,{NODE_IP}"}) as postgres,
    ):
        database = Database(postgres)
        Path(database.value("SHOW hba_file")).write_text("host all all samenet trust\n")
        database.execute("SELECT pg_reload_conf(); CREATE TABLE numbers (id integer PRIMARY KEY)")
        dsn = database.dsn.replace("127.0.0.1", NODE_IP)
        print(json.dumps(seaweedfs.environment() | {"POSTGRES_DSN": dsn}), flush=True)
        with database.connect() as connection:
            numbers = itertools.count()
            while not select.select([sys.stdin], [], [], PAUSE_S)[0]:
                connection.execute("INSERT INTO numbers VALUES (%s)", [next(numbers)])


if __name__ == "__main__":
    main()
