"""Tests of the startup check for the PySyncObj internals that `Consensus` depends on."""

import pytest

from flashblocks.raft import syncobj


@pytest.mark.parametrize("method", ["doApplyCommand", "loadDumpFile"])
async def test_start_fails_if_library_lacks_overridden_method(make_group, monkeypatch, method):
    monkeypatch.delattr(syncobj.SyncObj, f"_SyncObj__{method}")
    with pytest.raises(syncobj.UnsupportedLibrary, match=method):
        await make_group(1).start()
