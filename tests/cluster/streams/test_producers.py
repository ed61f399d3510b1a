"""The producer rules (PROTOCOL 5.2.1), checked against a direct transcription of the protocol's pseudocode."""

from hypothesis import given
from hypothesis import strategies as st

from durable_streams_cluster.common.limits import PRODUCER_WINDOW
from durable_streams_cluster.streams import producers
from durable_streams_cluster.streams.commands import Producer
from durable_streams_cluster.streams.outcomes import ProducerBadStart, ProducerFenced, ProducerGap
from durable_streams_cluster.streams.producers import Accepted, Duplicate, ProducerState

BATCHES = st.lists(st.tuples(st.integers(0, 3), st.integers(0, 6)), max_size=40)


class ReferenceProducer:
    """The protocol's validation logic, with an unbounded history of batches."""

    def __init__(self) -> None:
        self.epoch: int | None = None
        self.ends: list[int] = []

    def check_batch(self, epoch: int, seq: int) -> object:
        if self.epoch is None:
            return Accepted() if seq == 0 else ProducerGap(0, seq)
        if epoch < self.epoch:
            return ProducerFenced(self.epoch)
        if epoch > self.epoch:
            return Accepted() if seq == 0 else ProducerBadStart(epoch, seq)
        if seq < len(self.ends):
            is_tracked = len(self.ends) - seq <= 64
            return Duplicate(self.ends[seq] if is_tracked else None)
        return Accepted() if seq == len(self.ends) else ProducerGap(len(self.ends), seq)

    def store(self, epoch: int, end: int) -> None:
        if epoch != self.epoch:
            self.epoch = epoch
            self.ends = []
        self.ends.append(end)


@given(BATCHES)
def test_any_batch_sequence_matches_reference(batches: list[tuple[int, int]]) -> None:
    reference = ReferenceProducer()
    state = None
    end = 0
    for epoch, seq in batches:
        producer = Producer("p", epoch, seq)
        verdict = producers.check_batch(state, producer)
        assert verdict == reference.check_batch(epoch, seq)
        if isinstance(verdict, Accepted):
            end += 10
            state = producers.advance_state(state, producer, end)
            reference.store(epoch, end)
            assert (state.epoch, state.seq, state.end) == (epoch, seq, end)


@given(st.integers(0, 200), st.integers(0, 220))
def test_tracks_window_of_recent_batches(stored: int, retried: int) -> None:
    reference = ReferenceProducer()
    state = None
    for seq in range(stored):
        state = producers.advance_state(state, Producer("p", 0, seq), seq**7)
        reference.store(0, seq**7)
    assert producers.check_batch(state, Producer("p", 0, retried)) == reference.check_batch(0, retried)
    assert state is None or len(state.distances.split()) + 1 == min(stored, PRODUCER_WINDOW)


def test_state_keeps_only_last_64_batches() -> None:
    state: ProducerState | None = None
    for seq in range(1_000):
        state = producers.advance_state(state, Producer("p", 5, seq), seq)
    assert state == ProducerState(5, 999, 999, b"1 " * 63)
