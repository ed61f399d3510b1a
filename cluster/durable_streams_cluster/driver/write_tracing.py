"""Tracing spans for individual writes. This module is used only if tracing is enabled.

The replica does not track individual writes, so the tracer infers their progress from the log's indexes after each
``Replica.step``. A write has four child spans:

- ``propose`` ends when the write is in a log entry.
- ``replicate`` ends when a quorum has stored that entry.
- ``sync`` ends when the entry is durable on this node.
- ``apply`` ends when readers can see the write and its future is resolved.

A follower forwards a write to the leader and learns the outcome only by applying it. On a follower, ``replicate``
therefore covers everything after ``propose``.
"""

from functools import partial
from typing import TYPE_CHECKING

from durable_streams_cluster.api.future import WriteFuture, WriteResult
from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.driver.admission import NodeReplica
from durable_streams_cluster.streams.commands import Command

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import Span, SpanFactory


class _TracedWrite:
    __slots__ = ("index", "span", "stages")

    def __init__(self, span: Span, stages: dict[str, Span]) -> None:
        self.span = span
        self.stages = stages
        """The open child spans, by name."""
        self.index = Index(0)
        """Index of the write's entry, or of a later entry from the same step; 0 on a follower."""

    def end(self, name: str) -> bool:
        """End a child span, and return whether it was open."""
        stage = self.stages.pop(name, None)
        if stage is not None:
            stage.end()
        return stage is not None


class WriteTracer:
    """Recorder of the spans of traced writes."""

    def __init__(self, replica: NodeReplica, span_factory: SpanFactory) -> None:
        self._replica = replica
        self._span_factory = span_factory
        self._proposed: list[_TracedWrite] = []
        """Writes that have been neither appended nor forwarded."""
        self._replicating: list[_TracedWrite] = []

    def trace(self, command: Command, future: WriteFuture) -> None:
        """Start tracing a write if the caller's trace is sampled."""
        attributes = {"durable_streams.path": command.path, "durable_streams.node": self._replica.identity.node}
        span = self._span_factory.start_operation(type(command).__name__.lower(), attributes)
        if span is not None:
            write = _TracedWrite(span, {"propose": self._span_factory.start_child("propose", span)})
            self._proposed.append(write)
            future.add_done_callback(partial(self._on_result, write))

    def after_step(self) -> None:
        """Advance the spans of all traced writes after a replica step."""
        if self._proposed:
            proposed = self._proposed
            self._proposed = []
            # The replica does not report which writes are unsent, so every unresolved write stays in ``propose``.
            if self._replica.has_unsent_writes:
                self._proposed = [write for write in proposed if write.stages]
            else:
                for write in proposed:
                    self._start_replication(write)
        if not self._replicating:
            return
        log = self._replica.core.log
        for write in self._replicating:
            if write.index and write.index <= log.committed and write.end("replicate"):
                write.stages["apply"] = self._span_factory.start_child("apply", write.span)
            if write.index <= log.durable:
                write.end("sync")
        self._replicating = [write for write in self._replicating if write.stages]

    def _start_replication(self, write: _TracedWrite) -> None:
        if not write.end("propose"):
            return  # The write was abandoned.
        write.stages["replicate"] = self._span_factory.start_child("replicate", write.span)
        if self._replica.is_leader:
            write.index = self._replica.core.log.last
            write.stages["sync"] = self._span_factory.start_child("sync", write.span)
        self._replicating.append(write)

    def _on_result(self, write: _TracedWrite, result: WriteResult) -> None:
        for name in ("propose", "replicate", "apply"):  # "sync" stays open: a quorum may fsync before this node does.
            write.end(name)
        if isinstance(result, Exception):
            write.span.record_exception(result)
        write.span.set_attribute("durable_streams.outcome", type(result).__name__)
        write.span.end()
