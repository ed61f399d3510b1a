"""Forks across shards in the state machine, with delayed and duplicated commands, and with backups."""

from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams import outcomes as o
from durable_streams_cluster.streams.group_state import ForkPin
from tests.cluster.streams.shards import ALL, Shard, Shards, append, create, path_on

SOURCE = path_on(0, "source")
FORK = path_on(1, "fork")
LEAF = path_on(2, "leaf")


@pytest.fixture
def shards() -> Shards:
    shards = Shards()
    shards.apply(create(SOURCE, b"abc"))
    return shards


@pytest.mark.parametrize(
    "command",
    [
        create(FORK),
        create(FORK, source=SOURCE),
        create(path_on(1, "other"), source=FORK),
        append(FORK, b"x"),
        c.Delete(FORK),
        c.ReplaceMetadata(FORK, "{}"),
        c.RenewLease(FORK),
    ],
)
def test_intent_refuses_other_commands_as_retryable(shards: Shards, command: c.Command) -> None:
    shards.start_fork(create(FORK, source=SOURCE))
    assert shards.apply(command) == o.ForkPending(FORK, SOURCE)


def test_repeated_pin_returns_first_answer(shards: Shards) -> None:
    pin = shards.start_fork(create(FORK, source=SOURCE))
    first = shards.apply(pin)
    shards.apply(append(SOURCE, b"d"))
    shards.apply(c.Delete(SOURCE))
    assert shards.apply(pin) == first
    assert shards.meta(SOURCE).forks == 1


def test_repeated_complete_and_late_abort_leave_fork_intact(shards: Shards) -> None:
    pin = shards.fork(FORK, SOURCE, b"d")
    assert shards.finish_fork(pin).existed
    assert shards.apply(c.AbortFork(FORK, pin.fork_ref.id)).existed
    shards.settle()
    shards.check(is_settled=True)
    assert shards.content(pin.fork_ref) == b"abcd"


def test_commands_of_aborted_intent_do_not_affect_its_successor(shards: Shards) -> None:
    old = shards.start_fork(create(FORK, b"old", SOURCE))
    origin = shards.apply(old).origin
    shards.apply(c.AbortFork(FORK, old.fork_ref.id))
    new = shards.start_fork(create(FORK, b"new", SOURCE))
    assert shards.apply(c.CompleteFork(FORK, old.fork_ref.id, origin)) == o.NotFound()
    assert shards.apply(c.AbortFork(FORK, old.fork_ref.id)) == o.NotFound()
    shards.finish_fork(new)
    shards.settle()
    assert shards.content(new.fork_ref) == b"abcnew"
    shards.check_nothing_is_left()


def test_abort_unpins_source_whose_pin_was_audited(shards: Shards) -> None:
    shards.apply(pin := shards.start_fork(create(FORK, source=SOURCE)))
    shards.apply(shards.audit(*shards.of(SOURCE).pins()))
    assert shards.meta(SOURCE).forks == 1
    shards.apply(c.AbortFork(FORK, pin.fork_ref.id))
    shards.check_nothing_is_left()


def test_repeated_unpin_does_not_release_another_fork(shards: Shards) -> None:
    pin = shards.fork(FORK, SOURCE)
    shards.fork(LEAF, SOURCE)
    shards.apply(c.Delete(SOURCE))
    assert shards.apply(c.Delete(FORK)) == o.UnpinQueued(soft=False, unpin=pin.unpin)
    for _ in range(2):
        shards.apply(pin.unpin)
    assert shards.meta(SOURCE).forks == 1


def test_delayed_confirmation_does_not_exempt_delayed_pin_from_audit(shards: Shards) -> None:
    pin = shards.fork(FORK, SOURCE)
    confirmation = shards.audit(*shards.of(SOURCE).pins())
    shards.apply(c.Delete(FORK))
    shards.settle()
    shards.apply(pin)
    shards.apply(confirmation)
    shards.check_nothing_is_left()


def test_wrong_shard_does_not_answer_pin_or_unpin(shards: Shards) -> None:
    pin = shards.fork(FORK, SOURCE)
    for command in (pin, pin.unpin):
        assert isinstance(shards.all[2].apply(command), o.SlotNotOwned)


def test_cascade_crosses_shards_and_local_chains(shards: Shards) -> None:
    local = path_on(1, "local")
    back = path_on(0, "back")
    shards.fork(FORK, SOURCE, b"d")
    shards.apply(create(local, b"e", FORK))
    pin = shards.fork(back, local, b"f")
    for path in (SOURCE, FORK, local):
        assert shards.apply(c.Delete(path)) == o.Deleted(soft=True)
    assert shards.content(pin.fork_ref) == b"abcdef"
    second = shards.apply(shards.apply(c.Delete(back)).unpin).unpin
    assert [shards.exists(path) for path in (SOURCE, FORK, local)] == [True, False, False]
    assert shards.of(FORK).view.queued_unpins(None, ALL) == [second]
    shards.apply(second)
    assert not shards.exists(SOURCE)


def test_expiry_of_fork_queues_its_unpin(shards: Shards) -> None:
    pin = shards.start_fork(replace(create(FORK, source=SOURCE), ttl_s=1))
    shards.finish_fork(pin)
    shards.apply(c.Expire(FORK, pin.fork_ref.id, shards.meta(FORK).touched_at))
    assert shards.of(FORK).view.queued_unpins(None, ALL) == [pin.unpin]


def test_fork_generations_increase_past_those_of_a_busier_shard(shards: Shards) -> None:
    for _ in range(5):
        shards.apply(c.Delete(SOURCE))
        shards.apply(create(SOURCE, b"abc"))
    shards.fork(FORK, SOURCE)
    assert shards.apply(append(FORK, b"d")).next_offset.generation > shards.meta(SOURCE).generation


def test_quota_holds_for_concurrent_intents(shards: Shards) -> None:
    forks = [replace(create(path_on(1, name), source=SOURCE), owner="me", quota=c.Quota(1, None)) for name in "ab"]
    first, second = [shards.start_fork(fork) for fork in forks]
    assert isinstance(shards.finish_fork(first), o.Created)
    assert shards.finish_fork(second) == o.ForkAborted(o.QuotaExceeded("streams", 1, 1))
    shards.check_nothing_is_left()


def test_hold_defers_pin_and_unpin_until_last_release(shards: Shards) -> None:
    source = shards.of(SOURCE)
    old = shards.fork(FORK, SOURCE)
    new = shards.start_fork(create(LEAF, source=SOURCE))
    shards.apply(c.Delete(FORK))
    holds = {backup: source.apply(c.Hold(backup)) for backup in ("a", "b")}
    assert isinstance(shards.apply(append(SOURCE, b"d")), o.Appended)
    for backup, held in holds.items():
        assert shards.apply(new) == shards.apply(old.unpin) == o.DeferredByHold()
        assert source.apply(c.Hold(backup)) == held
        assert source.apply(c.Release(backup, held.since_ms)) == o.Released(was_held=True)
    assert isinstance(shards.finish_fork(new), o.Created)


@pytest.mark.parametrize("is_hold_repeated", [False, True])
def test_release_reports_expired_hold(shards: Shards, is_hold_repeated: bool) -> None:
    source = shards.of(SOURCE)
    release = c.Release("a", source.apply(c.Hold("a")).since_ms)
    source.apply(release)  # The leader's expiry.
    if is_hold_repeated:
        source.apply(c.Hold("a"))
    assert source.apply(release) == o.Released(was_held=False)
    assert not source.view.group_state().holds


class Interleaving:
    """Random clients, leaders and backups, whose messages are delayed, reordered, duplicated and lost."""

    PATHS = tuple(path_on(shard, name) for shard in range(3) for name in "ab")

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.shards = Shards(step_length=self.random.choice((1, 5)))
        self.messages: list[Any] = []
        self._backup = self._take_backups()

    def step(self) -> None:
        actions = (self._write, self._send, self._deliver, lambda: next(self._backup))
        self.random.choices(actions, (5, 3, 8, 1))[0]()

    def _write(self) -> None:
        path, source = self.random.sample(self.PATHS, 2)
        commands = [create(path, b"ab"), create(path, b"c", source), append(path, b"de"), c.Delete(path)]
        if self.shards.exists(path):
            ref, meta = self.shards.of(path).lookup(path)
            commands.append(c.Trim(path, ref.id, meta.tail))
        outcome = self.shards.apply(self.random.choices(commands, (1, 6, 2, 3, 1)[: len(commands)])[0])
        if isinstance(outcome, o.IntentStored):
            self.messages.append(outcome.pin)

    def _send(self) -> None:
        """Start a round of a leader's background work, in which it may also give up on an intent."""
        shard = self.random.choice(self.shards.all)
        for intent in shard.view.intents(None, ALL):
            pin = intent.pin
            self.messages.append(pin if self.random.random() < 0.8 else c.AbortFork(pin.fork_path, pin.fork_ref.id))
        self.messages += [*shard.view.queued_unpins(None, ALL), *shard.unaudited_pins()]

    def _deliver(self) -> None:
        if not self.messages:
            return
        # Prefer recent messages, so that the protocol makes progress. All messages remain, to be delivered again.
        message = self.random.choice(self.messages[-self.random.choice((1, 3, 10, ALL)) :])
        if isinstance(message, ForkPin):
            self.messages.append(self.shards.audit(message))
        elif isinstance(message, tuple):
            message[0].apply(message[1])
        else:
            self._answer(message, self.shards.apply(message))

    def _answer(self, message: c.Command, outcome: object) -> None:
        if isinstance(message, c.Pin):
            path = message.fork_path
            fork_id = message.fork_ref.id
            is_pinned = isinstance(outcome, o.Pinned)
            self.messages.append(
                c.CompleteFork(path, fork_id, outcome.origin) if is_pinned else c.AbortFork(path, fork_id)
            )
        elif isinstance(message, c.Unpin) and not isinstance(outcome, o.RetryableRejection):
            self.messages.append(c.ConfirmUnpin(message.fork_ref))

    def _take_backups(self) -> Any:
        """Take one backup after another, yielding after each step, and restore each that claims to be consistent."""
        for backup in map(str, range(ALL)):
            releases: dict[Shard, c.Release] = {}
            for shard in self.shards.all:
                releases[shard] = c.Release(backup, shard.apply(c.Hold(backup)).since_ms)
                if self.random.random() < 0.2:  # The hold may expire, and a duplicate may start it again.
                    self.messages += [(shard, c.Hold(backup)), (shard, releases[shard])]
            checkpoints: dict[Shard, Shard] = {}
            for shard in self.random.sample(self.shards.all, 3):
                yield
                checkpoints[shard] = shard.checkpoint()
            if [shard.apply(release).was_held for shard, release in releases.items()] == [True] * 3:
                restored = Shards([checkpoints[shard] for shard in self.shards.all])
                restored.check()
                restored.check_nothing_is_left()
            for _ in range(4):
                yield
                for shard in self.shards.all:
                    for hold in shard.view.group_state().holds:
                        shard.apply(c.Release(hold.backup_id, hold.since_ms))


def test_forks_stay_pinned_and_backups_consistent_in_any_interleaving(seed: int) -> None:
    world = Interleaving(seed)
    for step in range(500):
        world.step()
        if step % 20 == 0:
            world.shards.check()
    world.shards.check_nothing_is_left()
