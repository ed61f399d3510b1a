"""The fuzz target type, its corpus, and a seeded mutator that works without coverage guidance."""

import hashlib
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

CORPUS = Path(__file__).parent / "corpus"


@dataclass(frozen=True)
class Target:
    """An input surface and the properties that it must satisfy.

    Attributes:
        name: The name on the command line, and of the corpus file.
        check: Asserts the properties for one input. Any exception is a failure.
        seeds: Hand-written inputs that reach deep into the code under test.
        tokens: Dictionary entries, which random mutation is unlikely to produce.
        max_len: The maximum input size in bytes.
        weight: The target's share of a campaign, relative to the weights of the other targets.
        test_inputs: The number of mutated inputs that ``test_targets`` runs.
    """

    name: str
    check: Callable[[bytes], None]
    seeds: tuple[bytes, ...]
    tokens: tuple[bytes, ...] = ()
    max_len: int = 1024
    weight: int = 10
    test_inputs: int = 3000

    def corpus(self) -> list[bytes]:
        """Return the seeds and the inputs that earlier campaigns saved."""
        path = CORPUS / f"{self.name}.txt"
        lines = path.read_text("ascii").splitlines() if path.exists() else []
        return [*self.seeds, *map(unescape, lines)]


def escape(data: bytes) -> str:
    """Encode bytes as one line of ASCII, with the escapes of a bytes literal."""
    return repr(data)[2:-1]


def unescape(line: str) -> bytes:
    return line.encode("ascii").decode("unicode_escape").encode("latin-1")


def mutations(target: Target, seed: int) -> Iterator[bytes]:
    """Yield the corpus and then endless mutations of it. The same seed yields the same inputs."""
    corpus = target.corpus()
    yield b""
    yield from corpus
    rng = random.Random(f"{target.name} {seed}")
    while True:
        data = bytearray(rng.choice(corpus))
        for _ in range(rng.choice((1, 1, 2, 2, 3, 5, 8))):
            data = _mutate(data, rng, corpus, target.tokens)
        yield bytes(data[: target.max_len])


def _mutate(data: bytearray, rng: random.Random, corpus: list[bytes], tokens: tuple[bytes, ...]) -> bytearray:
    start = rng.randrange(len(data) + 1)
    end = min(len(data), start + rng.choice((1, 1, 2, 4, 8, 32)))
    match rng.randrange(10):
        case 0 if start < len(data):
            data[start] ^= 1 << rng.randrange(8)
        case 1 if start < len(data):
            data[start] = rng.choice((0, 1, 0x7F, 0x80, 0xFF, rng.randrange(256)))
        case 2:
            data[start:start] = bytes(rng.choices(range(256), k=rng.choice((1, 2, 4))))
        case 3:
            del data[start:end]
        case 4:
            data[start:start] = data[start:end] * rng.choice((1, 2, 40))
        case 5:
            other = rng.choice(corpus)
            cut = rng.randrange(len(other) + 1)
            data[start:] = other[cut:]
        case 6:
            del data[start:]
        case 7:
            data[start:end] = rng.choice(tokens or (b"0",))
        case _:
            data[start:start] = rng.choice(tokens or (b"\xff",))
    return data


def format_regression_test(target: Target, data: bytes, error: str) -> str:
    """Return the source of a test that reproduces a failing input."""
    name = hashlib.sha256(data).hexdigest()[:8]
    comment = "".join(f"    # {line}\n" for line in error.strip().splitlines()[-3:])
    return f"def test_{target.name}_{name}() -> None:\n{comment}    TARGETS[{target.name!r}].check({data!r})\n"
