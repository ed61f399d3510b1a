"""A multi-tenant application, which migrates its schema while it runs. One of its clients is pgbench.

Every session has a lock timeout of one second, and only the connector can cause it: each client writes its own rows, a
migration starts only between the clients' transactions, and the server must have autovacuum turned off.
"""

import contextlib
import random
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg

from tests.support.postgres import Database

TENANTS = 12
CLIENTS = 3
ACCOUNTS = 3_000
NOTES = 600
LEDGER_TABLES = ("accounts", "branches", "history")
"""The tables of which every change must be replicated. Within a tenant, their amounts always have the same sum."""
TABLES = (*LEDGER_TABLES, "notes")
"""The migrations of ``notes`` also interrupt its replication, so that snapshots have to make up for lost changes."""
SCHEMA = f"""
CREATE TABLE accounts (id integer PRIMARY KEY, org_id integer, amount integer DEFAULT 0, filler text DEFAULT 'a');
CREATE TABLE branches (LIKE accounts INCLUDING ALL);
CREATE TABLE history (id serial PRIMARY KEY, org_id integer, amount integer, filler text DEFAULT 'h');
CREATE TABLE notes (LIKE accounts INCLUDING ALL);
INSERT INTO accounts SELECT id, id / {CLIENTS} % {TENANTS} FROM generate_series(0, {ACCOUNTS - 1}) id;
INSERT INTO branches SELECT id, id / {CLIENTS} FROM generate_series(0, {TENANTS * CLIENTS - 1}) id;
INSERT INTO notes SELECT id, id % {TENANTS} FROM generate_series(0, {NOTES - 1}) id;
"""
_PGBENCH_SCRIPT = rf"""
\set note random({NOTES}, {2 * NOTES})
\set tenant random(0, {TENANTS - 1})
SET lock_timeout = '1s';
INSERT INTO notes VALUES (:note, :tenant) ON CONFLICT (id) DO UPDATE SET org_id = :tenant, amount = notes.amount + 1;
SELECT sum(amount) FROM accounts WHERE org_id = :tenant;
"""
_TRANSACTION_INTERVAL_S = 0.02
_MIGRATION_INTERVAL_S = 1.0
_NOTES_MIGRATIONS = (
    ("TRUNCATE notes",),
    ("ALTER TABLE notes REPLICA IDENTITY DEFAULT",),
    (
        "ALTER TABLE notes REPLICA IDENTITY DEFAULT",
        f"UPDATE notes SET org_id = (org_id + 1) % {TENANTS} WHERE id % 7 = 0",
        "ALTER TABLE notes REPLICA IDENTITY FULL",
    ),
    (
        "CREATE TABLE copy (LIKE notes INCLUDING ALL); "
        "INSERT INTO copy (id, org_id, amount) SELECT id, org_id, amount + 1 FROM notes WHERE id % 5 > 0; "
        "DROP TABLE notes; ALTER TABLE copy RENAME TO notes",
    ),
)

Step = Callable[[random.Random], Sequence[str]]
"""A function that returns the next statements of a session."""


class Workload:
    """The sessions of the clients and the session that runs migrations.

    Attributes:
        completed: The number of completed steps, by the keys ``transactions``, ``pgbench`` and ``migrations``.
        failures: The statements that have failed, except by losing their connection in a restart.
    """

    def __init__(self, database: Database, seed: int) -> None:
        self._database = database
        self._seed = seed
        self._client_locks = [threading.Lock() for _ in range(CLIENTS + 1)]
        """The lock of each client. The last one is that of pgbench."""
        self._is_stopped = threading.Event()
        self._is_server_up = threading.Event()
        self._is_server_up.set()
        self._restarts = 0
        self.completed: Counter[str] = Counter()
        self.failures: list[str] = []
        database.execute(SCHEMA)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the sessions for the duration of the block."""
        with ThreadPoolExecutor(CLIENTS + 2) as pool:
            all_clients = range(CLIENTS, -1, -1)  # pgbench comes first, because it keeps its lock for the longest time.
            sessions = [
                pool.submit(self._run, "migrations", _plan_migration, _MIGRATION_INTERVAL_S, all_clients),
                pool.submit(self._run_pgbench),
            ]
            for client in range(CLIENTS):
                step = partial(_plan_transaction, client)
                sessions.append(pool.submit(self._run, "transactions", step, _TRANSACTION_INTERVAL_S, [client]))
            try:
                yield
            finally:
                self._is_stopped.set()
                self._is_server_up.set()
        for session in sessions:
            session.result()

    def restart_server(self, *, immediate: bool) -> None:
        """Restart PostgreSQL in the middle of whatever the sessions are doing."""
        self._is_server_up.clear()
        self._restarts += 1
        self._database.server.stop(immediate=immediate)
        self._database.server.start()
        self._restarts += 1
        self._is_server_up.set()

    def _run_pgbench(self) -> None:
        """Run pgbench repeatedly, because it cannot pause for a migration or reconnect after a restart."""
        options = "--no-vacuum", "--file=-", "--transactions=20", "--rate=50"
        command = [str(self._database.server.program("pgbench")), *options, self._database.dsn]
        while not self._is_stopped.wait(_TRANSACTION_INTERVAL_S):
            restarts = self._restarts
            self._is_server_up.wait()
            with self._client_locks[CLIENTS]:
                run = subprocess.run(command, input=_PGBENCH_SCRIPT, capture_output=True, text=True, check=False)
            if run.returncode == 0 and "processed: 20/20" in run.stdout:
                self.completed["pgbench"] += 1
            elif "ERROR" in run.stderr or (restarts == self._restarts and self._is_server_up.is_set()):
                self.failures.append(run.stdout + run.stderr)

    def _run(self, kind: str, step: Step, interval_s: float, clients: Sequence[int]) -> None:
        """Run a session that holds the locks of ``clients`` during each step, and reconnect after errors."""
        rng = random.Random(f"{self._seed} {clients}")
        while not self._is_stopped.is_set():
            restarts = self._restarts
            statement = "connect"
            self._is_server_up.wait()
            try:
                with self._database.connect() as connection:
                    connection.execute("SET lock_timeout = '1s'")
                    while not self._is_stopped.wait(rng.uniform(0, 2 * interval_s)):
                        with contextlib.ExitStack() as locks:
                            for client in clients:
                                locks.enter_context(self._client_locks[client])
                            for statement in step(rng):
                                connection.execute(statement)
                        self.completed[kind] += 1
            except psycopg.Error as error:
                has_lost_connection = error.sqlstate is None or error.sqlstate.startswith("57P")
                if not has_lost_connection or (restarts == self._restarts and self._is_server_up.is_set()):
                    self.failures.append(f"{statement}: {error}")


def _plan_transaction(client: int, rng: random.Random) -> list[str]:
    """Return a transaction that books an amount, or that moves an account to another tenant."""
    account, note = (rng.randrange(client, count, CLIENTS) for count in (ACCOUNTS, NOTES))

    def book(amount: str) -> str:
        source = f"(SELECT org_id, {amount} AS amount FROM accounts WHERE id = {account}) booking"
        return f"""
            UPDATE branches SET amount = branches.amount + booking.amount FROM {source}
            WHERE id = booking.org_id * {CLIENTS} + {client};
            INSERT INTO history (org_id, amount) SELECT * FROM {source}
        """

    tenant = rng.randrange(TENANTS)
    amount = rng.randint(-5_000, 5_000)
    if rng.random() < 0.2:
        statements = [book("-amount"), f"UPDATE accounts SET org_id = {tenant} WHERE id = {account}", book("amount")]
    else:
        statements = [f"UPDATE accounts SET amount = amount + {amount} WHERE id = {account}", book(str(amount))]
    upsert = f"INSERT INTO notes VALUES ({note}, {tenant}) ON CONFLICT (id) DO UPDATE SET"
    statements += rng.choice(
        [
            [f"{upsert} amount = {amount}"],
            [f"{upsert} org_id = {rng.choice([tenant, tenant, 'NULL'])}"],
            [f"DELETE FROM notes WHERE id = {note}"],
            [f"SELECT * FROM accounts WHERE id = {account}"],
        ]
    )
    return ["BEGIN", *statements, "ROLLBACK" if rng.random() < 0.05 else "COMMIT"]


def _plan_migration(rng: random.Random) -> Sequence[str]:
    """Return the transactions of a migration. Each is valid whichever earlier ones a restart has interrupted."""
    if rng.random() < 0.3:
        return rng.choice(_NOTES_MIGRATIONS)
    table = rng.choice(TABLES)
    column = f"extra_{rng.randrange(2)}"
    value = rng.randrange(1_000)
    alter = f"ALTER TABLE {table}"
    drop = f"{alter} DROP IF EXISTS {column}"
    return rng.choice(
        [
            [drop],
            [drop, f"{alter} ADD {column} integer DEFAULT {value}"],
            [drop, f"{alter} ADD {column} integer", f"UPDATE {table} SET {column} = {value} WHERE id % 20 = 0"],
            [drop, f"{alter} ADD {column} integer GENERATED ALWAYS AS (amount + {value}) STORED"],
            [drop, f"{alter} ADD old_{value} text DEFAULT '{value}'; {alter} RENAME old_{value} TO {column}"],
            [f"{alter} ALTER filler TYPE text USING left(md5(filler), 8)"],
            [f"{alter} ALTER filler SET DEFAULT '{value}'; SELECT pg_sleep(0.4)"],
            [f"DROP INDEX IF EXISTS {table}_by_org", f"CREATE INDEX CONCURRENTLY {table}_by_org ON {table} (org_id)"],
            [f"VACUUM FULL {table}"],
        ]
    )
