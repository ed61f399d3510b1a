"""Python interface to shim.c: build the library, run a process under it, and change its rules at run time.

Example::

    shim = Shim(folder / "disk", folder / "shim", journal=False)
    environment = server_environment | shim.environment()
    rule = shim.add_rule(Rule({CallKind.SYNC}, "data/db/*.log", error=errno.EIO, skip=5))  # Fail from the sixth fsync.
    matched, fired = shim.counts(rule)
    shim.clear()

``root`` is created if necessary, and patterns match paths relative to it. Fault injection works without a journal; a
power cut requires one.
"""

import dataclasses
import enum
import hashlib
import math
import mmap
import os
import shutil
import struct
import subprocess
from collections.abc import Set as AbstractSet
from pathlib import Path
from typing import Final

from tests.support.server_process import ROOT

SOURCE: Final = Path(__file__).with_name("shim.c")
MAX_RULES: Final = 32
KILL: Final = -1
"""Value of ``Rule.error`` that kills the process instead of making the call."""
HANG: Final = math.inf
"""Value of ``Rule.delay_ms`` that blocks the call until ``Shim.clear``."""

_HANG_US: Final = 2**64 - 1
_RULE: Final = struct.Struct("=IIiIQQQQQ200s")


class CallKind(enum.IntEnum):
    """The kind of a system call. It mirrors ``enum kind`` in shim.c."""

    CREATE = 1
    WRITE = 2
    TRUNCATE = 3
    SYNC = 4
    RENAME = 5
    UNLINK = 6
    MKDIR = 7
    RMDIR = 8
    LINK = 9
    SYNC_ALL = 10
    START = 11
    UNKNOWN = 12
    READ = 13
    """Only ``pread``, with which RocksDB reads its SST and blob files."""


ALL_CALLS: Final = frozenset(CallKind) - {CallKind.SYNC_ALL, CallKind.START, CallKind.UNKNOWN, CallKind.READ}
"""All call kinds that a rule can match, except for reads."""


@dataclasses.dataclass(frozen=True, slots=True)
class Rule:
    """A fault injection rule. It lets ``skip`` matching calls pass, then fires for ``times`` calls (0 means all)."""

    kinds: AbstractSet[CallKind]
    pattern: str
    """An ``fnmatch`` pattern for the file's path relative to the root. ``*`` also matches ``/``."""
    error: int = 0
    """The errno to return instead of making the call, 0 to make the call, or ``KILL``."""
    skip: int = 0
    times: int = 0
    delay_ms: float = 0.0
    after: int | None = None
    """Index of a rule that must fire first. Until it has, this rule counts no calls."""


def build(source: Path = SOURCE) -> Path:
    """Compile a shim unless it is cached, and return the path of the shared library."""
    digest = hashlib.sha256(source.read_bytes()).hexdigest()[:16]
    library = ROOT / ".cache" / "power" / f"shim-{digest}.so"
    if not library.exists():
        compiler = shutil.which("cc")
        assert compiler is not None, "no C compiler (cc): `make test-integration` installs one"
        library.parent.mkdir(parents=True, exist_ok=True)
        temporary = library.with_suffix(f".{os.getpid()}")
        flags = ["-std=gnu11", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-fvisibility=hidden"]
        subprocess.run([compiler, *flags, "-o", temporary, source, "-ldl", "-lpthread"], check=True)
        temporary.replace(library)
    return library


class Shim:
    """A watched directory, together with the shim's rules and journal."""

    def __init__(self, root: Path, state_dir: Path, *, journal: bool) -> None:
        """Create both directories. Nothing is watched until a process runs with ``environment``.

        Args:
            root: The directory to watch.
            state_dir: The directory for the rules, the journal and the graveyard. It must be outside ``root``, on the
                same file system.
            journal: Whether to keep a journal.
        """
        self.library = build()
        self.root = root
        self.graveyard = state_dir / "graveyard"
        self.journal = state_dir / "journal" if journal else None
        root.mkdir(parents=True, exist_ok=True)
        self.graveyard.mkdir(parents=True, exist_ok=True)
        self._control = state_dir / "control"
        self._control.write_bytes(bytes(MAX_RULES * _RULE.size))
        with self._control.open("r+b") as file:
            self._rules = mmap.mmap(file.fileno(), 0)

    def environment(self) -> dict[str, str]:
        """Return the environment variables that load the shim into a process."""
        variables = {"LD_PRELOAD": str(self.library), "SHIM_ROOT": str(self.root), "SHIM_CONTROL": str(self._control)}
        if self.journal is not None:
            variables |= {"SHIM_JOURNAL": str(self.journal), "SHIM_GRAVEYARD": str(self.graveyard)}
        return variables

    def add_rule(self, rule: Rule) -> int:
        """Activate a rule and return its index."""
        index = next(slot for slot in range(MAX_RULES) if not self._rules[slot * _RULE.size])
        kinds = sum(1 << kind for kind in rule.kinds)
        after = 0 if rule.after is None else rule.after + 1
        pattern = rule.pattern.encode()
        assert len(pattern) < 200, "the pattern is too long"
        delay_us = _HANG_US if rule.delay_ms == HANG else int(rule.delay_ms * 1000)
        counters = rule.skip, rule.times, delay_us, 0, 0
        packed = _RULE.pack(0, kinds, rule.error, after, *counters, pattern)
        start = index * _RULE.size
        self._rules[start : start + _RULE.size] = packed
        self._rules[start] = 1  # Set the active flag last, because the process applies the rule from then on.
        return index

    def counts(self, rule: int) -> tuple[int, int]:
        """Return the number of calls that a rule has matched, and the number for which it fired."""
        unpacked = _RULE.unpack_from(self._rules, rule * _RULE.size)
        return unpacked[7], unpacked[8]

    def clear(self) -> None:
        """Deactivate all rules, and let the calls that hang continue."""
        for index in range(MAX_RULES):
            self._rules[index * _RULE.size] = 0
