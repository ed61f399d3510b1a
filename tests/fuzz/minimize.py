"""Corpus minimization: reduce the inputs of a campaign to a few small ones that preserve its coverage."""

import sys
from pathlib import Path
from types import FrameType
from typing import Any

import durable_streams_cluster
from tests.fuzz.engine import CORPUS, Target, escape

PACKAGE = str(Path(durable_streams_cluster.__file__).parent)
MAX_INPUTS = 80
"""The maximum number of inputs saved per target."""
MAX_INPUT_BYTES = 300
"""The maximum size of a saved input, so that the corpus stays readable."""

Edge = tuple[str, int, int]


def trace_edges(target: Target, data: bytes) -> set[Edge]:
    """Return the line-to-line transitions that an input executes in the server package, or an empty set if it fails."""
    edges: set[Edge] = set()
    last_line: dict[FrameType, int] = {}

    def trace_lines(frame: FrameType, event: str, _: Any) -> Any:
        if event == "line":
            edges.add((frame.f_code.co_filename, last_line.get(frame, 0), frame.f_lineno))
            last_line[frame] = frame.f_lineno
        elif event == "return":
            last_line.pop(frame, None)
        return trace_lines

    def trace(frame: FrameType, _event: str, _arg: Any) -> Any:
        return trace_lines if frame.f_code.co_filename.startswith(PACKAGE) else None

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        target.check(data)
    except Exception:  # The campaign reports failures.
        return set()
    finally:
        sys.settrace(previous_trace)
    return edges


def update_corpus(target: Target, input_dir: Path) -> int:
    """Rewrite the target's corpus file from ``input_dir``. Return the number of inputs, excluding the seeds."""
    target.check(b"")  # Run one-time initialization before measuring coverage.
    covered: set[Edge] = set()
    for seed in target.seeds:
        covered |= trace_edges(target, seed)
    inputs = sorted(
        {path.read_bytes() for path in input_dir.iterdir()} | set(target.corpus()), key=lambda data: (len(data), data)
    )
    selected: list[bytes] = []
    for data in sorted(inputs, key=lambda data: (len(data), data)):
        if len(data) > MAX_INPUT_BYTES or len(selected) >= MAX_INPUTS or data in target.seeds:
            continue
        new_edges = trace_edges(target, data) - covered
        if new_edges:
            covered |= new_edges
            selected.append(data)
    CORPUS.mkdir(exist_ok=True)
    path = CORPUS / f"{target.name}.txt"
    if selected:
        path.write_text("".join(f"{escape(data)}\n" for data in selected), "ascii")
    else:
        path.unlink(missing_ok=True)
    return len(selected)
