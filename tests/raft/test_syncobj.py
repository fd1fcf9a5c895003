"""Tests of how `Consensus` drives PySyncObj, and of the startup check for the internals that it depends on."""

import re
import select
from pathlib import Path

import pytest

from flashblocks.raft import syncobj
from flashblocks.replicated_state.commands import Accepted, Claim


@pytest.mark.parametrize("method", ["doApplyCommand", "loadDumpFile", "sendAppendEntries"])
async def test_start_fails_if_library_lacks_overridden_method(make_group, monkeypatch, method):
    monkeypatch.delattr(syncobj.SyncObj, f"_SyncObj__{method}")
    with pytest.raises(syncobj.UnsupportedLibrary, match=method):
        await make_group(1).start()


def test_only_the_adapter_uses_private_names():
    sources = Path(syncobj.__file__).parent.glob("*.py")
    assert [path.name for path in sources if re.search("_SyncObj__|_PipeNotifier__", path.read_text())] == [
        "syncobj.py"
    ]


async def test_single_voter_does_not_sleep_on_an_uncommitted_entry(make_group, monkeypatch):
    group = make_group(1)
    await group.start()
    node = await group.leader()
    consensus = node._consensus
    poll = consensus.library.poller.poll
    woken = []

    def observed_poll(timeout_s):
        stats = consensus.stats()
        if timeout_s and stats["last_index"] > stats["commit_index"]:
            woken.append(bool(select.select([consensus.library.waker._descriptor], [], [], 0)[0]))
        poll(timeout_s)

    monkeypatch.setattr(consensus.library.poller, "poll", observed_poll)
    for epoch in (1, 2, 3):
        assert await node.propose(Claim(epoch, node.node_id), 60.0) == Accepted()
    assert woken == [True] * 3
