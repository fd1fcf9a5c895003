"""`flashblocks trace` finds the traces in the stored data directories of earlier releases."""

import json
from pathlib import Path

import pytest

from flashblocks.cli.main import main
from flashblocks.cli.trace.command import read_trace
from flashblocks.tracing import names
from flashblocks.tracing.reader import TRACE_FILES, read_files
from tests.promises.survey import missing_keys
from tests.support.archives import unpack

STORED = Path(__file__).parents[2] / "promises" / "stored"
WITHOUT_TRACES = {"backup-77b6e22.tar.xz", "data-7b23bf9.tar.xz", "data-format4-200ms.tar.xz"}
WITHOUT_TRANSACTIONS = {"data-ac7aa04.tar.xz"}
LAST_FAILOVERS = {
    "data-a4c9666.tar.xz": "e8ed124b8510b6c83dae38b86ac502b6",
    "data-2ffb8c7.tar.xz": "90bad755f0f3b0a136f962fc3f995681",
    "data-e54c30c.tar.xz": "563d109792801efbf77a9f6c166f9318",
    "data-6b8ede5.tar.xz": "6766383d375ed7496f5129c41915fc93",
    "data-999c616.tar.xz": "e274b13ad19eb91ad2271f80c5bf2f03",
}
"""The trace ids of the clusters whose leader was killed."""


@pytest.mark.extended
@pytest.mark.parametrize(
    "archive", sorted({path.name for path in STORED.glob("*.tar.xz")} - WITHOUT_TRACES - WITHOUT_TRANSACTIONS)
)
def test_transactions_blocks_and_failovers_are_found(
    archive: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    unpack(STORED / archive, tmp_path)
    roots = {span.name: span for span in read_files(tmp_path) if not span.parent_id}
    transaction = roots[names.SEND]
    block = roots[names.BLOCK]
    subjects = {
        transaction.attributes[names.TX_HASH]: transaction,
        "0x" + transaction.attributes[names.TX_HASH][2:].upper(): transaction,
        block.attributes[names.BLOCK_HASH]: block,
        str(block.attributes[names.BLOCK_NUMBER]): block,
    }
    for subject, root in subjects.items():
        assert main(["trace", subject, "--data-dir", str(tmp_path), "--json"]) == 0
        trace = json.loads(capsys.readouterr().out)
        assert (trace["trace_id"], trace["name"]) == (root.trace_id, root.name)
        assert len(trace["spans"]) > 1

    if archive in LAST_FAILOVERS:
        assert read_trace(tmp_path, "last-failover")["trace_id"] == LAST_FAILOVERS[archive]
        return

    # The other clusters had one group. Their only failover trace is of the start, which `last-failover` skips.
    assert read_trace(tmp_path, "last-failover") is None
    for path in tmp_path.glob(TRACE_FILES):
        path.write_bytes(path.read_bytes().replace(b'{"stringValue":"start"}', b'{"stringValue":"lost"}'))
    assert read_trace(tmp_path, "last-failover")["trace_id"] == roots[names.FAILOVER].trace_id


@pytest.mark.extended
def test_released_json_keys_are_printed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    unpack(STORED / "data-2ffb8c7.tar.xz", tmp_path)
    roots = {span.name: span for span in read_files(tmp_path) if not span.parent_id}

    def printed(subject):
        assert main(["trace", subject, "--data-dir", str(tmp_path), "--json"]) == 0
        return json.loads(capsys.readouterr().out)

    transaction = roots[names.SEND].attributes[names.TX_HASH]
    block = roots[names.BLOCK].attributes[names.BLOCK_HASH]
    assert not missing_keys("trace", *map(printed, (transaction, block, "last-failover")))
    assert not missing_keys("trace summary", printed("summary"))
