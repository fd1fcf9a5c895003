"""Tests of Raft settings: conflicting values are rejected by name, and so are weak secrets."""

from pathlib import Path

import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.raft.settings import (
    RaftSettings,
    RaftSettingsError,
    library_options,
    read_password,
    scale_for_round_trip,
    split_address,
)

VALID_FIELDS = {
    "node_id": "sequencer-0",
    "peers": {"sequencer-0": "127.0.0.1:50050", "sequencer-1": "127.0.0.1:50150"},
    "data_dir": "/nowhere",
    "password": bytes(32),
    "genesis_number": 0,
    "genesis_hash": bytes(32),
}


def test_defaults_are_consistent():
    RaftSettings(**VALID_FIELDS)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"node_id": "sequencer-9"}, "not among the peers"),
        ({"peers": {"sequencer-0": "127.0.0.1:1", "b": "127.0.0.1:1"}}, "same address"),
        ({"peers": {"sequencer-0": "127.0.0.1"}}, "host:port"),
        ({"peers": {"sequencer-0": "a:1", **{f"n{k}": f"a:{k + 2}" for k in range(9)}}}, "at most 9"),
        ({"listen": "0.0.0.0:0"}, "listen"),
        ({"password": bytes(31)}, "at least 32"),
        ({"genesis_hash": b""}, "32 bytes"),
        ({"raft_min_timeout_s": 0.5}, "raft_min_timeout_s must be positive and less than raft_max_timeout_s"),
        ({"connection_timeout_s": 0.4}, "raft_max_timeout_s must be positive and less than connection_timeout_s"),
        ({"append_entries_period_s": 0.1}, "three append_entries_period_s"),
        ({"leader_fallback_timeout_s": 0.35}, "two nodes could act as leader"),
        ({"tick_period_s": 0.0}, "tick_period_s"),
        ({"election_stagger_s": -0.1}, "election_stagger_s"),
        ({"compaction_entries": 125}, "trailing_entries"),
        ({"trailing_bytes_max": 2**40}, "trailing_bytes_max"),
        ({"segment_bytes": 0}, "segment_bytes"),
    ],
)
def test_inconsistent_settings_are_rejected_by_name(change, text):
    with pytest.raises(RaftSettingsError, match=text):
        RaftSettings(**{**VALID_FIELDS, **change})


def test_unknown_settings_are_rejected():
    with pytest.raises(TypeError):
        RaftSettings(**VALID_FIELDS, raft_minimum=3)


def test_password_file_is_stripped_of_whitespace(tmp_path):
    path = tmp_path / "secret"
    path.write_bytes(b"\n" + b"s" * 32 + b"\n")
    assert read_password(path) == b"s" * 32


def test_missing_or_short_password_is_rejected(tmp_path):
    with pytest.raises(RaftSettingsError, match="cannot read"):
        read_password(tmp_path / "none")
    (tmp_path / "short").write_bytes(b"s" * 31 + b"\n")
    with pytest.raises(RaftSettingsError, match="31 bytes"):
        read_password(tmp_path / "short")


def test_addresses_may_be_names_or_ipv6():
    assert split_address("conductor-0.local:50050", label="x") == ("conductor-0.local", 50050)
    assert split_address("[::1]:50050", label="x") == ("::1", 50050)


def test_repr_hides_password():
    settings = RaftSettings(**{**VALID_FIELDS, "password": b"very secret password of 32 bytes"})
    assert "secret" not in repr(settings)
    assert "secret" not in f"{settings}"


def test_library_options_have_tuned_values():
    options = library_options(RaftSettings(**VALID_FIELDS))
    assert (options["appendEntriesUseBatch"], options["commandsWaitLeader"], options["useFork"]) == (
        False,
        False,
        False,
    )
    assert options["leaderFallbackTimeout"] <= options["raftMinTimeout"] < options["raftMaxTimeout"]


def settings() -> RaftSettings:
    return RaftSettings(
        node_id="a",
        peers={"a": "10.0.0.1:1", "b": "10.0.0.2:1"},
        data_dir=Path("/data"),
        password=bytes(32),
        genesis_number=0,
        genesis_hash=bytes(32),
    )


def test_zero_round_trip_keeps_default_timeouts() -> None:
    default = settings()
    assert scale_for_round_trip(default, 0) == default


@pytest.mark.parametrize("round_trip_ms", [0, 1, 10, 100, 300, 1000])
def test_scaled_timeouts_are_consistent_for_any_round_trip(round_trip_ms: int) -> None:
    found = scale_for_round_trip(settings(), round_trip_ms)  # this also validates them
    assert found.raft_min_timeout_s > 2 * round_trip_ms / 1000
    assert found.election_stagger_s >= 2 * round_trip_ms / 1000


def test_timeouts_at_100_ms_round_trip() -> None:
    scaled = scale_for_round_trip(settings(), 100)
    assert (scaled.raft_min_timeout_s, scaled.raft_max_timeout_s) == (0.5, 0.7)
    assert ClusterOptions().round_trip_ms == 0


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_password_saved_with_a_byte_order_mark_is_the_same(tmp_path, encoding):
    (tmp_path / "password").write_text("p" * 32 + "\r\n", encoding)
    assert read_password(tmp_path / "password") == b"p" * 32


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [
        ("election_stagger_s", 0.0, -0.001),
        ("connection_retry_s", 0.001, 0.0),
        ("handshake_timeout_s", 0.001, 0.0),
        ("commands_queue_max", 1, 0),
        ("compaction_bytes", 32 * 1024 * 1024 + 1, 32 * 1024 * 1024),
        ("listen", "a:65535", "a:65536"),
        ("listen", "a:1", ":1"),
        ("listen", "a:1", "a:b"),
    ],
)
def test_last_valid_value_is_accepted_and_the_next_is_not(name, valid, invalid):
    RaftSettings(**VALID_FIELDS, **{name: valid})
    with pytest.raises(RaftSettingsError, match=name):
        RaftSettings(**VALID_FIELDS, **{name: invalid})


def test_election_timeout_must_exceed_three_heartbeats():
    fields = {**VALID_FIELDS, "append_entries_period_s": 0.125}
    RaftSettings(**fields, raft_min_timeout_s=0.376)
    with pytest.raises(RaftSettingsError, match="three"):
        RaftSettings(**fields, raft_min_timeout_s=0.375)


def test_nine_members_are_supported():
    RaftSettings(**{**VALID_FIELDS, "peers": {f"sequencer-{number}": f"a:{number + 1}" for number in range(9)}})
