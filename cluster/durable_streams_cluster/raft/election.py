"""Leader election: pre-vote, campaigning and voting (thesis 3.4, 9.6)."""

from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.raft import leader, quorum
from durable_streams_cluster.raft.messages import HardState, RequestVote, VoteReply
from durable_streams_cluster.raft.quorum import VoteResult
from durable_streams_cluster.raft.state import RaftState, Role


def start_pre_vote(state: RaftState) -> None:
    """Start a pre-vote, which tests whether this node could win an election without changing any term (thesis 9.6).

    Without it, a partitioned node would rejoin with a higher term and depose a healthy leader.
    """
    state.role = Role.PRE_CANDIDATE
    state.votes = {state.node: True}
    _reset_election_timer(state)
    if state.is_sole_voter:
        campaign(state)
        return
    for peer in state.other_voters:
        state.send(peer, RequestVote(Term(state.term + 1), state.log.last_id, pre_vote=True))


def campaign(state: RaftState, *, transfer: bool = False) -> None:
    """Start an election in the next term. ``transfer`` means that the leader requested it with ``TimeoutNow``."""
    state.hard_state = HardState(Term(state.term + 1), state.node)
    state.role = Role.CANDIDATE
    state.campaigned_for_transfer = transfer
    # The node's own vote counts only once it is durable. Otherwise, it could crash before the write, vote for another
    # candidate in the same term, and cause two leaders to be elected.
    state.votes = {}
    _reset_election_timer(state)
    for peer in state.other_voters:
        state.send_after_persist(peer, RequestVote(state.term, state.log.last_id, transfer=transfer))


def _reset_election_timer(state: RaftState) -> None:
    state.election_elapsed = 0
    state.election_timeout = state.random_election_timeout()
    state.set_leader(None)


def on_vote_persisted(state: RaftState) -> None:
    """Count the candidate's own vote, now that it is durable."""
    state.votes[state.node] = True
    _tally_votes(state)


def on_vote_reply(state: RaftState, sender: NodeId, message: VoteReply) -> None:
    """Record a vote. Each voter counts once, and replies to requests of other terms are ignored."""
    if message.pre_vote:
        if state.role is Role.PRE_CANDIDATE and message.request_term == state.term + 1:
            state.votes[sender] = message.granted
            _tally_votes(state)
    elif state.role is Role.CANDIDATE and message.request_term == state.term:
        state.votes[sender] = message.granted
        _tally_votes(state)


def _tally_votes(state: RaftState) -> None:
    match quorum.tally(state.votes, state.voters):
        case VoteResult.PENDING:
            pass
        case VoteResult.LOST:
            state.become_follower(state.term, None, "lost an election")
        case VoteResult.WON if state.role is Role.PRE_CANDIDATE:
            campaign(state)
        case VoteResult.WON:
            leader.become_leader(state)


def on_request_vote(state: RaftState, sender: NodeId, message: RequestVote) -> None:
    """Handle a vote or pre-vote request.

    The request's term is at least this node's. The caller has already adopted a higher term, except for a pre-vote.
    """
    last_id = state.log.last_id
    up_to_date = (message.last.term, message.last.index) >= (last_id.term, last_id.index)
    if message.pre_vote:
        granted = message.term > state.term and up_to_date and (message.transfer or not state.has_active_leader)
        state.send(sender, VoteReply(state.term, message.term, granted, pre_vote=True))
        return
    granted = up_to_date and (
        state.hard_state.vote == sender or (state.hard_state.vote is None and state.leader is None)
    )
    if granted:
        state.hard_state = HardState(state.term, sender)
        state.election_elapsed = 0
    state.send_after_persist(sender, VoteReply(state.term, message.term, granted))
