"""Generator of random histories from an in-memory model server, for testing the checker.

Each operation takes effect at one instant between its request and its response, and operations overlap in time.
"""

from random import Random

from tests.support.history.records import START, Op, Recorder, line

PLAIN_PATHS = ("a", "b", "c")
RECREATED_PATH = "again"
"""Path of the stream that is repeatedly deleted and recreated."""
TTL_S = 20.0


class ModelStream:
    """The model server's state of one stream."""

    def __init__(self, generation: int, inherited: str = "", fork_offset: str = START) -> None:
        self.generation = generation
        self.text = inherited
        self.fork_offset = fork_offset
        self.closed = False
        self.renewed_at = 0.0
        self.ttl_s: float | None = None
        self.seqs: dict[str, int] = {}
        self.ends = [0]
        self.inherited_bytes = len(inherited)

    def offset_at(self, position: int) -> str:
        if position <= self.inherited_bytes:
            return self.fork_offset if position else START
        return f"{self.generation:016d}_{position:016d}"

    @property
    def tail(self) -> str:
        return self.offset_at(len(self.text))


class ModelServer:
    """A correct server. Tests inject bugs by overriding its methods."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.streams: dict[str, ModelStream] = {}
        self.generations = 0

    def apply(self, op: Op, now: float) -> None:
        """Apply an operation and record its response in ``op``."""
        stream = self.streams.get(op.path)
        if stream is not None and stream.ttl_s is not None and now - stream.renewed_at > stream.ttl_s:
            del self.streams[op.path]
            stream = None
        op.outcome = "acked"
        match op.kind:
            case "create":
                self.create(op, stream, now)
            case _ if stream is None:
                op.outcome = "rejected"
                op.reason = "gone"
            case "append":
                self.append(op, stream, now)
            case "read" | "live":
                self.read(op, stream, now)
            case "delete":
                self.delete(op)

    def create(self, op: Op, stream: ModelStream | None, now: float) -> None:
        if stream is not None:
            op.existed = True
            op.next = stream.tail
            return
        source = self.streams.get(op.source)
        self.generations += 1
        if op.source and source is not None:
            created = ModelStream(self.generations, source.text[: int(op.at[17:])], op.at)
        elif op.source:
            op.outcome = "rejected"
            op.reason = "source"
            return
        else:
            created = ModelStream(self.generations)
        created.ttl_s = op.ttl_s
        created.renewed_at = now
        created.text = created.text + op.body
        created.ends.append(len(created.text))
        self.streams[op.path] = created
        op.next = created.tail

    def append(self, op: Op, stream: ModelStream, now: float) -> None:
        if stream.closed and (op.body or not op.closes):
            op.outcome = "rejected"
            op.reason = "closed"
            return
        if op.producer is not None and stream.seqs.get(op.producer[0], -1) + 1 != op.producer[2]:
            op.outcome = "rejected"
            op.reason = "gap"
            return
        if op.producer is not None:
            stream.seqs[op.producer[0]] = op.producer[2]
        stream.text = stream.text + op.body
        stream.closed = stream.closed or op.closes
        stream.renewed_at = now
        stream.ends.append(len(stream.text))
        op.next = stream.tail

    def read(self, op: Op, stream: ModelStream, now: float) -> None:
        stream.renewed_at = now
        start = int(op.start[17:])
        op.body = stream.text[start:]
        op.next = stream.tail
        op.up_to_date = op.kind == "read"
        op.closed = stream.closed

    def delete(self, op: Op) -> None:
        del self.streams[op.path]


class HistoryGenerator:
    """A random client workload against a server. ``ops`` holds the resulting history."""

    def __init__(self, seed: int, server: type[ModelServer] = ModelServer, steps: int = 300) -> None:
        self.random = Random(seed)
        self.server = server(self.random)
        self.recorder = Recorder()
        self.ops = self.recorder.ops
        self.now = 0.0
        self.labels = 0
        self.reader_offsets = dict.fromkeys(PLAIN_PATHS, START)
        self.seqs: dict[str, int] = {}
        for path in (*PLAIN_PATHS, RECREATED_PATH):
            self.execute("create", path)
        self.execute("create", "ttl", ttl_s=TTL_S)
        for step in range(steps):
            self.step(step)
        for path in (*self.server.streams, RECREATED_PATH, "ttl"):
            self.execute("read", path, start=START)
        for path in PLAIN_PATHS:
            self.live(path, last=True)
        self.ops.sort(key=lambda op: op.sent)

    def execute(self, kind: str, path: str, *, unknown: bool = False, **fields: object) -> Op:
        self.now += 1
        delays = (0, 0) if kind == "live" else (self.random.uniform(0, 6), self.random.uniform(0, 6))
        op = Op(kind=kind, path=path, client="c", node="n1", sent=self.now - delays[0], **fields)
        if not (unknown and self.random.random() < 0.5):
            self.server.apply(op, self.now)
        op.completed_at = self.now + delays[1]
        if unknown:
            op.outcome = "unknown"
            op.next = ""
            op.reason = ""
            op.existed = False
            op.completed_at = None
        self.ops.append(op)
        return op

    def live(self, path: str, *, last: bool = False) -> None:
        op = self.execute("live", path, start=self.reader_offsets[path], last=last)
        if op.outcome == "acked":
            self.reader_offsets[path] = op.next

    def body(self) -> str:
        self.labels += 1
        lines = self.random.randint(1, 3)
        return "".join(line(f"x{self.labels}.{number}", self.random.randint(0, 60)) for number in range(lines))

    def step(self, step: int) -> None:
        path = self.random.choice((*PLAIN_PATHS, RECREATED_PATH, "ttl", "fork0", "fork1"))
        unknown = self.random.random() < 0.1
        match self.random.randrange(12):
            case 0 | 1 | 2 | 3:
                self.execute("append", path, body=self.body(), unknown=unknown)
            case 4 | 5:
                seq = self.seqs.get(path, 0)
                if path in PLAIN_PATHS:
                    op = self.execute("append", path, body=self.body(), producer=("p", 0, seq))
                    self.seqs[path] = seq + (op.outcome == "acked")
            case 6 | 7:
                self.execute("read", path, start=START)
            case 8:
                self.live(self.random.choice(PLAIN_PATHS))
            case 9:
                self.execute("delete", RECREATED_PATH, unknown=unknown)
            case 10:
                recreated_path = self.random.choice((RECREATED_PATH, "ttl"))
                self.execute("create", recreated_path, ttl_s=TTL_S if recreated_path == "ttl" else None)
            case _:
                self.fork_or_close(step)

    def fork_or_close(self, step: int) -> None:
        fork_count = sum(path.startswith("fork") for path in self.server.streams)
        source = self.server.streams.get(self.random.choice(PLAIN_PATHS))
        if step > 200 and fork_count == 2:
            self.execute("append", "c", closes=True)
        elif source is not None and step > 40 and fork_count < 2 and source.ends[-1]:
            source_path = next(path for path, stream in self.server.streams.items() if stream is source)
            self.execute(
                "create",
                f"fork{fork_count}",
                source=source_path,
                at=source.offset_at(self.random.choice(source.ends[1:])),
            )
