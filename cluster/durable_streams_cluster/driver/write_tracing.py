"""The way of single writes through a node, as spans. Only where traces are asked for.

A turn knows nothing of single writes: after each, what it did is read off the log. So ``propose`` lasts until a write
is in an entry, ``replicate`` until a majority has that, ``sync`` until this node's disk has, and ``apply`` until
readers see it and the answer is told. A node that does not lead hands writes to the leader, and hears of them when they
are applied: there, ``replicate`` is all of that.
"""

from functools import partial
from typing import TYPE_CHECKING

from durable_streams_cluster.api.future import Answer, Told
from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.driver.admission import NodeReplica
from durable_streams_cluster.streams.commands import Command

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import Span, Traces


class _Write:
    __slots__ = ("index", "span", "steps")

    def __init__(self, span: "Span", steps: "dict[str, Span]") -> None:
        self.span = span
        self.steps = steps
        """Those under way, by name."""
        self.index = Index(0)
        """Of its entry, or of a later one that was made in the same turn; 0: another node leads."""

    def end(self, name: str) -> bool:
        step = self.steps.pop(name, None)
        if step is not None:
            step.end()
        return step is not None


class WriteTracer:
    """Recorder of the spans of traced writes."""

    def __init__(self, replica: NodeReplica, traces: "Traces") -> None:
        self._replica = replica
        self._traces = traces
        self._proposed: list[_Write] = []
        """In no entry yet."""
        self._given: list[_Write] = []

    def trace(self, command: Command, answer: Answer) -> None:
        """Follow a write from now on, if whoever asks for it keeps a trace."""
        attributes = {"durable_streams.path": command.path, "durable_streams.node": self._replica.identity.node}
        span = self._traces.operation(type(command).__name__.lower(), attributes)
        if span is not None:
            write = _Write(span, {"propose": self._traces.step("propose", span)})
            self._proposed.append(write)
            answer.then(partial(self._told, write))

    def after_step(self) -> None:
        """A turn was taken."""
        if self._proposed:
            proposed, self._proposed = self._proposed, []
            if self._replica.has_unsent_writes:  # Some of them; others are answered already.
                self._proposed = [write for write in proposed if write.steps]
            else:
                for write in proposed:
                    self._give(write)
        if not self._given:
            return
        log = self._replica.core.log
        for write in self._given:
            if write.index and write.index <= log.committed and write.end("replicate"):
                write.steps["apply"] = self._traces.step("apply", write.span)
            if write.index <= log.durable:
                write.end("sync")
        self._given = [write for write in self._given if write.steps]

    def _give(self, write: _Write) -> None:
        if not write.end("propose"):
            return  # It was given up.
        write.steps["replicate"] = self._traces.step("replicate", write.span)
        if self._replica.is_leader:
            write.index = self._replica.core.log.last
            write.steps["sync"] = self._traces.step("sync", write.span)
        self._given.append(write)

    def _told(self, write: _Write, told: Told) -> None:
        for name in ("propose", "replicate", "apply"):  # A majority may have synced before this node's own disk.
            write.end(name)
        if isinstance(told, Exception):
            write.span.record_exception(told)
        write.span.set_attribute("durable_streams.outcome", type(told).__name__)
        write.span.end()
