"""`up` compares real data directories, on one machine and on several, and changes none when it refuses."""

import json
import os
import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.storage.recoverable import Blocks
from flashblocks.actors.cluster.storage.stored_history import (
    RUNBOOK,
    StoredHistory,
    check_history,
    check_local_history,
    read_stored_history,
)
from flashblocks.actors.local.start import start
from flashblocks.actors.outbox.sealed_journal import SealedJournal
from flashblocks.wire.chain_identity import ChainIdentity
from tests.support.archives import unpack

ROOT = Path(__file__).parents[4]
STORED = ROOT / "tests/promises/stored"
THREE = ClusterOptions(groups=3)
HEAD = 13  # of the sample
EDGE = StoredHistory(chain=ChainIdentity("901"), stores={"rpc-0/rpc-node": Blocks("rpc-0/rpc-node", HEAD)})


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    """A data directory of release 0.5.0 with three groups."""
    directory = tmp_path_factory.mktemp("sample")
    unpack(STORED / "data-2ffb8c7.tar.xz", directory)
    return directory


def without(sample, directory, *patterns):
    shutil.copytree(sample, directory, copy_function=os.link)
    for pattern in patterns:
        paths = list(directory.glob(pattern))
        assert paths, pattern
        for path in paths:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    return directory


def overwrite(path, content):
    path.unlink()  # it is a link to the sample's file
    path.write_bytes(content)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("lost", "shown"),
    [
        (("sequencer-*",), f"rpc-0/rpc-node shows that the chain ran to block {HEAD}"),
        (
            ("sequencer-*", "*.json"),
            f"rpc-0/rpc-node shows that the chain ran to block {HEAD}",
        ),
        (("sequencer-*", "rpc-0"), "ingress-0/ingress shows that the chain ran to block 10"),
        (("*/conductor", "*/fallback-el", "rpc-0"), f"sequencer-0/builder shows that the chain ran to block {HEAD}"),
        (("*/conductor/raft/log-*", "sequencer-0"), "missing in the fallback EL of sequencer-0. "),
    ],
)
def test_start_is_refused_and_changes_nothing(sample, tmp_path, lost, shown):
    data = without(sample, tmp_path / "data", *lost)
    before = {path: path.stat().st_mtime_ns for path in (data, *data.rglob("*"))}
    with pytest.raises(OptionsError) as refused:
        start(replace(THREE, name="refused"), data, 0.0)
    assert all(words in str(refused.value) for words in (shown, "only to block 0", "flashblocks restore", RUNBOOK))
    assert {path: path.stat().st_mtime_ns for path in (data, *data.rglob("*"))} == before


@pytest.mark.extended
@pytest.mark.parametrize(
    "lost",
    [
        ("sequencer-0",),
        ("*/conductor",),
        ("*/fallback-el", "*/builder"),
        ("*/op-node", "rpc-0", "ingress-0"),
        ("sequencer-*", "rpc-0", "ingress-0"),
    ],
)
def test_recoverable_loss_is_accepted(sample, tmp_path, lost):
    assert check_local_history(THREE, without(sample, tmp_path / "data", *lost)) == []


@pytest.mark.extended
def test_damaged_logs_count_as_lost(sample, tmp_path):
    data = without(sample, tmp_path / "data", "sequencer-0")
    overwrite(data / "sequencer-1/conductor/raft/log-00000001.segment", b"damaged")
    (note,) = check_local_history(THREE, data)
    assert note.startswith("sequencer-0, sequencer-1 lost their Raft logs")
    (data / "sequencer-2/conductor/raft/snapshot").write_bytes(b"damaged")
    with pytest.raises(OptionsError, match="no conductor has a Raft log"):
        check_local_history(THREE, data)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("path", "content"), [("chain/FORMAT", b"99"), ("chain-identity", b'["901", "", "another run"]')]
)
def test_data_of_a_newer_release_or_another_chain_is_left_to_its_own_check(sample, tmp_path, path, content):
    data = without(sample, tmp_path / "data", "sequencer-*")
    overwrite(data / "rpc-0/rpc-node" / path, content)
    assert check_local_history(THREE, data) == []


@pytest.mark.extended
def test_restored_groups_begin_at_their_backup(sample, tmp_path):
    data = without(sample, tmp_path / "data", "sequencer-*")
    shutil.copytree(sample / "sequencer-0/builder/chain", data / "restored/execution/chain")
    chain = json.loads((data / "chain.json").read_bytes())
    point = {"number": HEAD, "hash": "0x" + "11" * 32, "archives_reindex": True}
    overwrite(data / "chain.json", json.dumps(chain | {"restored": point}).encode())
    assert check_local_history(THREE, data) == []

    journal = SealedJournal(data / "ingress-1/ingress/sealed")
    journal.add([(HEAD + 1, b"transaction", bytes(20))])
    journal.close()
    with pytest.raises(OptionsError, match=f"ingress-1/ingress .* block {HEAD + 1}, .* only to block {HEAD}"):
        check_local_history(THREE, data)


@pytest.mark.extended
def test_groups_count_only_on_their_own_hosts(sample, tmp_path):
    directories = {
        "a": without(sample, tmp_path / "a", "sequencer-[12]", "rpc-0", "ingress-0"),
        "edge": without(sample, tmp_path / "edge", "sequencer-*"),
        "new": tmp_path / "new",
    }

    def read(with_logs):
        return {host: read_stored_history(path, with_logs) for host, path in directories.items()}

    assert "sequencer-1, sequencer-2 lost their Raft logs" in check_history(THREE, ["a", "new", "new"], read)[0]
    with pytest.raises(OptionsError, match=f"on (a|edge) shows that the chain ran to block {HEAD}"):
        check_history(THREE, ["new"] * 3, read)


@pytest.mark.release
@pytest.mark.parametrize("archive", sorted(STORED.glob("data-*.tar.xz")), ids=lambda path: path.name)
def test_directories_of_every_release_are_read(tmp_path, archive):
    unpack(archive, tmp_path)
    history = read_stored_history(tmp_path, with_logs=True)
    last = max(map(int, json.loads(archive.with_suffix("").with_suffix(".json").read_bytes())["blocks"]))
    assert history.logs["sequencer-0"].head >= history.stores["rpc-0/rpc-node"].head >= last - 1  # it may be open
    options = ClusterOptions(groups=len(history.groups))
    shutil.rmtree(tmp_path / "sequencer-0/fallback-el")
    assert check_local_history(options, tmp_path) == []
    shutil.rmtree(tmp_path / "sequencer-0")
    if options.groups == 1:
        with pytest.raises(OptionsError, match="rpc-0/rpc-node shows"):
            check_local_history(options, tmp_path)


def check(hosts, options=THREE):
    return check_history(options, ["a"] * 3, lambda with_logs: hosts)


def test_a_host_that_does_not_respond_may_have_the_blocks():
    assert "the blocks on a could not be read" in check({"edge": EDGE})[0]
    with pytest.raises(OptionsError, match="rpc-0/rpc-node on edge shows"):
        check({"a": StoredHistory(), "edge": EDGE})


def test_another_chain_on_a_spare_host_is_ignored():
    assert check({"a": StoredHistory(chain=ChainIdentity("902")), "edge": EDGE}) == []


@pytest.mark.parametrize("component", ["conductor", "fallback-el"])
def test_external_binaries_may_have_the_blocks_unless_their_directories_are_gone(component):
    def with_binary(spec):
        return replace(THREE, seats={component: [spec]})

    empty = {"a": StoredHistory(), "edge": EDGE}
    assert check(empty | {"a": StoredHistory(groups={"sequencer-0": False})}, with_binary("program")) == []
    assert check(empty, with_binary("program --data /srv/{group}")) == check(empty, with_binary("http://a:1")) == []
    with pytest.raises(OptionsError):
        check(empty, with_binary("program"))


def test_the_error_names_a_section_of_the_manual():
    path, _, anchor = RUNBOOK.partition("#")
    assert f"## {anchor.replace('-', ' ')}\n" in (ROOT / path).read_text().lower().replace("`", "")
