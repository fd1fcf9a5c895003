"""`up` continues the cluster that a data directory holds, whatever its options say."""

import json
import os
from contextlib import closing

import msgspec
import pytest
from msgspec.structs import replace

from flashblocks.actors.cluster.jaeger import JaegerPorts
from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError, build_plan
from flashblocks.actors.cluster.ports import cluster_ports
from flashblocks.actors.cluster.size import SIZE_FILE, ClusterSize, encode_size, resized_options
from flashblocks.actors.cluster.storage.own_files import own_paths
from flashblocks.actors.cluster.storage.preflight import lock_data_directory
from flashblocks.actors.cluster.storage.stored_cluster import (
    REJOINING_MARKER,
    merge_hosts,
    read_stored_cluster,
    reconcile,
    undo_first_start,
)
from flashblocks.actors.conductor.actor import RAFT_DIRECTORY
from flashblocks.execution.chain.checkpoints import Checkpoint, Manifest
from flashblocks.execution.chain.database import MANIFEST, Database
from flashblocks.execution.chain.store import KIND_BLOCK, NO_FORKCHOICE, SEGMENT_MAGIC, frame_record
from flashblocks.raft.journal import REJOINING_FILE

STORED = ("groups", "proxies", "rpc_nodes", "ingresses", "keep_blocks", "rewindable", "chain_id", "block_time_s")
EDGE = ("proxy-0/websocket-proxy", "rpc-0/rpc-node", "ingress-0/ingress")
THREE = ClusterOptions(groups=3, proxies=1)
KEEPS_64 = "--keep-blocks 64 is applied, as stored in the data directory; --keep-blocks 0 turns it off"


def write_directory(path, options=None, *, groups=range(3), not_joined=(), last_groups=0, dev=False):
    """Write what a cluster leaves in a data directory. Without `options`, it was one of an earlier release."""
    path.mkdir(exist_ok=True)
    (path / "genesis.json").write_text(json.dumps({"config": {"chainId": 7, **({"devChain": True} if dev else {})}}))
    (path / "chain.json").write_text(json.dumps({"chain_id": 7, "block_time_s": 0.2}))
    for name in (*EDGE, *(f"sequencer-{each}/conductor/raft" for each in groups)):
        (path / name).mkdir(parents=True)
    for each in not_joined:
        (path / f"sequencer-{each}" / REJOINING_MARKER).touch()
    if last_groups:
        (path / "op-conductor-ops.toml").write_text("".join(f"[sequencers.s{each}]\n" for each in range(last_groups)))
    if options is not None:
        (path / SIZE_FILE).write_bytes(encode_size(options))
    return path


def write_store(directory, earliest):
    directory.mkdir(parents=True)
    checkpoint = Checkpoint(1, 500, b"", b"")
    manifest = Manifest(
        genesis=b"", earliest=earliest, log_indexed=0, forkchoice=NO_FORKCHOICE, recent=(), retained=checkpoint
    )
    with closing(Database(directory / "state.mdb")) as database:
        database.write([(MANIFEST, msgspec.msgpack.encode(manifest))])


def up(*data_dirs, **given):
    """Return the options and notes of `up`, on one machine or on a host for each directory."""
    found = [read_stored_cluster(each, given.get("rewindable", False)) for each in data_dirs]
    stored = found[0] if len(found) == 1 else merge_hosts(found)
    options, notes = reconcile(ClusterOptions(**given), [each for each in STORED if each not in given], stored)
    return options, "\n".join(notes)


def test_marker_is_the_conductors():
    assert f"conductor/{RAFT_DIRECTORY}/{REJOINING_FILE}" == REJOINING_MARKER


def test_empty_directory_takes_the_options(tmp_path):
    assert up(tmp_path / "new", groups=2, rewindable=True) == (ClusterOptions(groups=2, rewindable=True), "")


def test_directory_alone_continues_the_cluster(tmp_path):
    first = ClusterOptions(groups=3, proxies=1, rpc_nodes=2, ingresses=2, keep_blocks=64)
    assert up(write_directory(tmp_path, first)) == (replace(first, chain_id=7, block_time_s=0.2), KEEPS_64)
    assert up(tmp_path, keep_blocks=64)[1] == ""


@pytest.mark.parametrize("groups", [1, 2, 5])
def test_other_number_of_groups_is_overridden_with_the_command_that_changes_it(tmp_path, groups):
    options, notes = up(write_directory(tmp_path, THREE), groups=groups)
    assert options.groups == 3
    assert f"flashblocks scale --groups {groups}" in notes


def test_groups_are_free_while_none_has_data(tmp_path):
    (tmp_path / "sequencer-2/lost+found").mkdir(parents=True)  # a disk that the operator has mounted
    assert up(write_directory(tmp_path, THREE, groups=()), groups=1)[0].groups == 1


def test_proxies_follow_the_options_until_the_cluster_is_scaled(tmp_path):
    options, notes = up(write_directory(tmp_path, THREE), proxies=3)
    assert (options.proxies, "from now on has --proxies 3" in notes) == (3, True)
    scaled = resized_options(THREE, ClusterSize(groups=4, joining_groups=1, proxies=2, rpc_nodes=1))
    (tmp_path / SIZE_FILE).write_bytes(encode_size(scaled))
    options, notes = up(tmp_path, proxies=3)
    assert ClusterSize.of(options) == ClusterSize.of(scaled)
    assert "flashblocks scale --proxies 3" in notes


def test_first_rpc_node_brings_an_ingress(tmp_path):
    assert up(write_directory(tmp_path, replace(THREE, rpc_nodes=0, ingresses=0)), rpc_nodes=1)[0].ingresses == 1


@pytest.mark.parametrize(
    ("directory", "groups"),
    [
        ({"last_groups": 3}, 3),
        ({}, 3),  # op-conductor-ops.toml was deleted
        ({"last_groups": 1}, 1),  # it last ran with one of its three groups, so the others are stale
        ({"last_groups": 3, "groups": range(2)}, 3),  # a follower's directory was deleted
        ({"last_groups": 3, "not_joined": (1, 2)}, 1),  # a start with more groups failed
    ],
)
def test_size_of_an_earlier_release_is_inferred(tmp_path, directory, groups):
    write_directory(tmp_path, **directory)
    for given in ({}, {"groups": 1}, {"groups": 5}):
        options, _ = up(tmp_path, **given)
        assert (options.groups, options.proxies) == (groups, 1)


def test_hosts_of_an_earlier_release_need_the_groups_once_if_some_may_be_missing(tmp_path):
    hosts = [write_directory(tmp_path / str(each), groups=[each]) for each in range(3)]
    with pytest.raises(OptionsError, match="pass --groups 3 once"):
        up(*hosts)
    assert [up(*hosts, groups=each)[0].groups for each in (1, 3, 5, 7)] == [3, 3, 5, 3]


def test_hosts_use_the_newest_size_and_keep_more_blocks_when_in_doubt(tmp_path):
    scaled = resized_options(THREE, ClusterSize(groups=4, proxies=1, rpc_nodes=1))
    copies = (THREE, replace(scaled, keep_blocks=64), scaled)
    hosts = [write_directory(tmp_path / str(index), each, groups=[index]) for index, each in enumerate(copies)]
    options, _ = up(*hosts, tmp_path / "blank")
    assert (options.groups, options.keep_blocks, options.chain_id) == (4, 0, 7)


@pytest.mark.parametrize("stored", [THREE, None])
def test_development_chain_stays_one(tmp_path, stored):
    write_directory(tmp_path, stored, last_groups=3, dev=True)
    options, notes = up(tmp_path)
    assert options.rewindable
    assert notes == "--dev is applied, because the genesis is that of a development chain; --dev=false turns it off"
    for given in (True, False):
        options, notes = up(tmp_path, rewindable=given)
        assert (options.rewindable, options.dev_access, notes) == (given, "local", "")
    options, notes = up(tmp_path, keep_blocks=64)
    assert (options.rewindable, options.keep_blocks, "--keep-blocks is ignored" in notes) == (True, 0, True)
    options, notes = up(tmp_path, dev_access="off")
    assert (options.rewindable, "runs as an ordinary one" in notes) == (False, True)


def test_ordinary_chain_becomes_a_development_chain_with_a_note(tmp_path):
    write_directory(tmp_path, THREE)
    write_store(tmp_path / "sequencer-0/builder/chain", earliest=0)
    write_store(tmp_path / "sequencer-1/builder/chain", earliest=300)  # it is downloading the old blocks
    options, notes = up(tmp_path, rewindable=True)
    assert (options.rewindable, "from now on" in notes) == (True, True)


def test_pruning_is_changed_only_by_its_option(tmp_path):
    write_directory(tmp_path, replace(THREE, keep_blocks=64))
    options, notes = up(tmp_path, keep_blocks=0)
    assert (options.keep_blocks, "had --keep-blocks 64" in notes) == (0, True)
    with pytest.raises(OptionsError, match="is pruned"):
        up(tmp_path, rewindable=True)


@pytest.mark.parametrize("store", ["sequencer-0/builder/chain", "restored/execution/chain"])
def test_pruned_chain_of_an_earlier_release_is_recognized_and_loses_no_more_blocks(tmp_path, store):
    write_directory(tmp_path, last_groups=3)
    write_store(tmp_path / store, earliest=300)
    options, notes = up(tmp_path)
    assert (options.keep_blocks, "--keep-blocks N" in notes) == (0, True)
    with pytest.raises(OptionsError, match="is pruned"):
        up(tmp_path, rewindable=True)


def test_restored_chain_keeps_pruning_at_any_size(tmp_path):
    (tmp_path / "restored").mkdir()
    (tmp_path / "restored" / SIZE_FILE).write_bytes(encode_size(replace(THREE, keep_blocks=64)))
    assert up(tmp_path, groups=1) == (ClusterOptions(groups=1, keep_blocks=64), KEEPS_64)


def test_failed_first_start_is_undone_unless_a_block_is_stored_or_the_directory_is_in_use(tmp_path):
    write_directory(tmp_path, THREE)
    (tmp_path / "logs").mkdir()
    log = tmp_path / "sequencer-0/builder/chain/blocks-00000000.log"
    log.parent.mkdir(parents=True)
    log.write_bytes(SEGMENT_MAGIC + frame_record(KIND_BLOCK, b"genesis") + frame_record(KIND_BLOCK, b"block 1"))
    undo_first_start(tmp_path, [tmp_path / "genesis.json"])
    assert log.exists()
    log.write_bytes(SEGMENT_MAGIC + frame_record(KIND_BLOCK, b"genesis"))
    lock = lock_data_directory(tmp_path)
    undo_first_start(tmp_path, [tmp_path / "genesis.json"])
    os.close(lock)
    assert log.exists()
    undo_first_start(tmp_path, [tmp_path / "genesis.json"])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["genesis.json", "logs"]


def test_undoing_a_first_start_spares_what_others_wrote_before_and_meanwhile(tmp_path):
    (tmp_path / "sequencer-2").mkdir()  # a disk that the operator has mounted
    (tmp_path / "jwt.hex").write_text("the operator's")
    before = list(tmp_path.iterdir())
    write_directory(tmp_path, THREE, last_groups=3)
    foreign = ["notes.txt", "photos/a.jpg", "photos/builder", "sequencer-1/notes.txt", "sequencer-notes/conductor"]
    for name in foreign:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    undo_first_start(tmp_path, before)
    directories = ["photos", "sequencer-1", "sequencer-2", "sequencer-notes"]
    assert {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")} == {"jwt.hex", *foreign, *directories}


def test_every_components_directory_counts_as_our_own(tmp_path):
    seats = {"op-node": ["op-node"], "batcher": ["op-batcher"]}
    options = ClusterOptions(groups=9, proxies=9, rpc_nodes=9, ingresses=9, seats=seats, jaeger="jaeger")
    ports = replace(cluster_ports(**options.counts), jaeger=JaegerPorts(1, 2))
    directories = {tmp_path / each.actor_name for each in build_plan(options, ports, tmp_path)}
    for path in directories:
        path.mkdir(parents=True)
    assert set(own_paths(tmp_path)) == directories


TUNED = replace(THREE, round_trip_ms=80, overrides={"builder": {"max_gas_per_txn": "5000000"}})
UNTUNED = (*STORED, "round_trip_ms", "overrides")


def test_round_trip_and_settings_are_remembered(tmp_path):
    stored = read_stored_cluster(write_directory(tmp_path, TUNED))
    options, notes = reconcile(ClusterOptions(), UNTUNED, stored)
    assert (options.round_trip_ms, options.overrides) == (80, TUNED.overrides)
    assert [note.partition(" is applied")[0] for note in notes] == [
        "--round-trip 80",
        "--set builder.max_gas_per_txn=5000000",
    ]


def test_new_round_trip_and_settings_replace_the_stored_ones(tmp_path):
    stored = read_stored_cluster(write_directory(tmp_path, TUNED))
    keys = {"websocket-proxy": {"api_keys": "app:secret"}}
    options, notes = reconcile(ClusterOptions(overrides=keys), STORED, stored)
    assert (options.round_trip_ms, options.overrides) == (0, keys)
    assert notes == [
        "the cluster had --round-trip 80, and from now on has --round-trip 0",
        "the cluster had --set builder.max_gas_per_txn=5000000, and from now on has --set websocket-proxy.api_keys=***",
    ]


def test_settings_that_an_earlier_release_has_stored_are_migrated(tmp_path):
    earlier = {"rpc-node": {"builder_ws_urls": "ws://a"}, "conductor": {"builder_url": "http://a/b c"}}
    earlier["websocket-proxy"] = {"metrics_global_labels": "a=1,b=2, a=3"}
    stored = read_stored_cluster(write_directory(tmp_path, replace(THREE, overrides=earlier)))
    options, _ = reconcile(ClusterOptions(), UNTUNED, stored)
    assert options.overrides == {
        "conductor": {"builder_url": "http://a/b%20c"},
        "websocket-proxy": {"metrics_global_labels": "a=3,b=2"},
    }


def test_stored_setting_that_no_longer_applies_is_refused(tmp_path):
    stored = read_stored_cluster(write_directory(tmp_path, TUNED))
    with pytest.raises(OptionsError, match="--set '' removes it"):
        reconcile(ClusterOptions(seats={"builder": ["op-rbuilder"]}), UNTUNED, stored)


def test_host_that_missed_the_last_start_does_not_decide_the_settings(tmp_path):
    hosts = []
    for started_at, options in ((1, TUNED), (2, THREE), (1, TUNED)):
        (tmp_path / SIZE_FILE).write_bytes(encode_size(options, started_at=started_at))
        hosts.append(read_stored_cluster(tmp_path))
    options, notes = reconcile(ClusterOptions(), UNTUNED, merge_hosts(hosts))
    assert (options.round_trip_ms, options.overrides, notes) == (0, {}, [])
