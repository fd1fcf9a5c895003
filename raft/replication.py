"""Sans-I/O corrections to PySyncObj's log replication and voting.

PySyncObj truncates a follower's log at the end of each message even if the following entries match the leader's, lets a
snapshot chunk commit whatever the follower's log holds, and has no pre-vote. Each correction depends only on a message
and a log, so it is implemented and tested as a plain function or class.
"""

import math
from collections.abc import Sequence
from typing import Any, Final, Protocol

import msgspec

LogEntry = tuple[bytes, int, int]
"""A log entry as PySyncObj stores it: (command, index, term)."""

Message = dict[str, Any]


class Log(Protocol):
    """A read-only journal: a sequence of entries with consecutive indices."""

    def __len__(self) -> int:
        """Return the number of entries."""

    def __getitem__(self, position: int) -> LogEntry:
        """Return the entry at a position (not a Raft index)."""


TERM_STEP_MAX: Final = 2**32
"""Maximum lead of a peer's term, so that terms cannot be exhausted. Real elections would need decades to reach it."""

PREVOTE_RETRY_S: Final = (0.04, 0.08)
"""Range of the random delay before a failed pre-vote is retried. A pre-vote does not disrupt other members."""
PREVOTE_FAST_ROUNDS: Final = 3
PREVOTE_DOUBLINGS_MAX: Final = 3
"""How often the retry delay doubles after the fast rounds have failed, up to a delay of 0.64 s.

Until it is measured, a round trip may be longer than the fast rounds wait.
"""


class RepairedAppend(msgspec.Struct, frozen=True):
    """An append message to pass to PySyncObj. `keep_suffix` means that the log must not be truncated after it."""

    message: Message
    keep_suffix: bool


_FIELDS: Final[dict[str, dict[str, type]]] = {
    "append_entries": {"term": int, "commit_index": int},
    "next_node_idx": {"term": int, "next_node_idx": int, "reset": bool, "success": bool},
    "request_vote": {"term": int, "last_log_index": int, "last_log_term": int},
    "response_vote": {"term": int},
    "timeout_now": {"term": int},
    "leader_notice": {"term": int},
    "pre_vote": {"term": int, "last_log_index": int, "last_log_term": int, "round": int},
    "pre_vote_granted": {"round": int},
    "higher_term": {"term": int},
    "ask_memory": {},
    "memory": {"term": int, "last_log_index": int, "whole": bool},
    "ask_time": {"sent_at": float},
    "time": {"sent_at": float, "wall": float, "schedule": float},
}
"""Required fields of each message type. `apply_command` (forwarding to the leader) is deliberately omitted."""


def is_well_formed(message: Message, own_term: int = 0) -> bool:
    """Return whether a decoded message has a known type, correctly typed fields and a plausible term."""
    kind = message.get("type")
    fields = _FIELDS.get(kind) if isinstance(kind, str) else None
    if fields is None or not all(type(message.get(name)) is expected for name, expected in fields.items()):
        return False
    if message.get("term", 0) - own_term > TERM_STEP_MAX:
        return False
    if kind == "pre_vote_granted" and message["round"] < 0:  # an offer, which has the fields of a request
        return is_well_formed({**message, "type": "pre_vote"}, own_term)
    if kind == "time":
        return type(message.get("stall_s", 0.0)) is float
    if kind == "next_node_idx":
        return message.get("head") is None or _types(message["head"]) == (int, bytes)
    return kind != "append_entries" or _is_well_formed_append(message)


def _is_well_formed_append(message: Message) -> bool:
    if "transmission" in message:
        return False
    if "prevLogIdx" in message:
        entries = message.get("entries")
        return (
            isinstance(entries, list)
            and all(isinstance(message.get(name), int | None) for name in ("prevLogIdx", "prevLogTerm"))
            and all(_types(entry) == (bytes, int, int) and entry[2] <= message["term"] for entry in entries)
        )
    serialized = message.get("serialized")
    return serialized is None or _types(serialized) == (bytes, bool, bool)


def _types(values: object) -> tuple[type, ...]:
    return tuple(type(value) for value in values) if isinstance(values, list | tuple) else ()


def term_at(log: Log, index: int) -> int | None:
    """Return the term of the entry with that index, or None if it is not in the log."""
    position = index - log[0][1]
    if not 0 <= position < len(log):
        return None
    return log[position][2]


def repair_append(message: Message, log: Log) -> RepairedAppend:
    """Skip entries that the log already has, and truncate only at a conflict (Raft, section 5.3, receiver rule 3).

    Entries acknowledged by a quorum must never disappear, even briefly, so a delayed message, a partial retransmission
    or a heartbeat with an older position must leave later entries alone. A message's commit index applies only as far
    as the message proves that the two logs match.
    """
    if "prevLogIdx" not in message:
        # A snapshot chunk proves nothing about this log, but PySyncObj would commit the log up to its index.
        return RepairedAppend({**message, "commit_index": 0}, keep_suffix=False)
    previous = message["prevLogIdx"]
    previous_term = message["prevLogTerm"]
    if previous is None or term_at(log, previous) != previous_term:
        return RepairedAppend(message, keep_suffix=False)
    entries: Sequence[LogEntry] = message.get("entries") or ()
    known = 0
    while known < len(entries) and term_at(log, entries[known][1]) == entries[known][2]:
        known += 1
    if known:
        _, previous, previous_term = entries[known - 1]
        message = {**message, "prevLogIdx": previous, "prevLogTerm": previous_term, "entries": list(entries[known:])}
    if known < len(entries) or log[-1][1] == previous:
        return RepairedAppend(message, keep_suffix=False)
    if log[-1][2] == message["term"]:
        # The same leader wrote the remaining entries and never truncates its own log, so they all match.
        message = {**message, "prevLogIdx": log[-1][1], "prevLogTerm": log[-1][2]}
        return RepairedAppend(message, keep_suffix=False)
    return RepairedAppend({**message, "commit_index": min(message["commit_index"], previous)}, keep_suffix=True)


def is_log_up_to_date(last_term: int, last_index: int, log: Log) -> bool:
    """Return whether a candidate's log is at least as up to date as this node's (Raft, section 5.4.1)."""
    return (last_term, last_index) >= (log[-1][2], log[-1][1])


def election_rank(self_id: str, leader: str, connected: set[str]) -> int:
    """Return how many of the surviving members campaign before this node after the leader fails."""
    survivors = sorted((connected | {self_id}) - {leader})
    return survivors.index(self_id)


def prevote_retry_s(rounds: int) -> tuple[float, float]:
    """Return the range of the delay, in seconds, before the next pre-vote after `rounds` without a leader."""
    longer = 2 ** min(max(0, rounds - PREVOTE_FAST_ROUNDS), PREVOTE_DOUBLINGS_MAX)
    return PREVOTE_RETRY_S[0] * longer, PREVOTE_RETRY_S[1] * longer


class PreVotes:
    """One node's pre-vote state, both as candidate and as voter.

    A round is won with a majority, unless a leader made contact after it started. A node grants its pre-vote to one
    candidate for `hold_s`, so that only one of several concurrent candidates wins and none deposes a newly elected
    leader.
    """

    def __init__(self, members: int, hold_s: float) -> None:
        self.members = members
        self.hold_s = hold_s
        self._granted_to = ""
        self._granted_at = -math.inf
        self._node_id = ""
        self._round = 0
        self._started_at = -math.inf
        self._granted: set[str] = set()
        self._won = False
        self.rounds = 0
        """Number of rounds started since a leader was last seen."""

    def start_round(self, now: float, node_id: str) -> int:
        """Start a round with this node's own vote and return the round number, which responses must carry."""
        self._node_id = node_id
        self.rounds += 1
        self._round += 1
        self._started_at = now
        self._granted = {node_id}
        self._won = False
        return self._round

    @property
    def open_round(self) -> int | None:
        """The round for which this node is collecting pre-votes, or None."""
        return self._round if self._granted else None

    def record_grant(self, node: str, round_: int, leader_contact_at: float, *, unanimous: bool = False) -> bool:
        """Count a granted pre-vote and return True only if it completes a majority or, if `unanimous`, all members."""
        if round_ != self._round or self._won or leader_contact_at > self._started_at:
            return False
        self._granted.add(node)
        self._won = len(self._granted) >= (self.members if unanimous else self.members // 2 + 1)
        return self._won

    def try_grant(self, candidate: str, now: float, *, has_longer_log: bool = False) -> bool:
        """Grant this node's pre-vote to a candidate; return False while another candidate holds it.

        If two candidates ask each other, the one with the longer log proceeds, or else the one whose name sorts first.
        """
        if now - self._started_at < self.hold_s and self._granted:
            if self._won or (candidate > self._node_id and not has_longer_log):
                return False
            self._granted = set()
            self._round += 1
        if candidate != self._granted_to and now - self._granted_at < self.hold_s:
            return False
        self._granted_to = candidate
        self._granted_at = now
        return True

    def abandon(self) -> None:
        """Discard any unused win and reset the round count, because a leader exists."""
        self._won = False
        self.rounds = 0

    def consume_win(self) -> bool:
        """Return whether a round was won and not yet used, and end it, so that a late grant cannot win it again."""
        won = self._won
        if won:
            self._won = False
            self._granted = set()
            self._round += 1
        return won
