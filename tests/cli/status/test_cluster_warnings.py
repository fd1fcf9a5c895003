"""`status` and `up` name the optional things that fail."""

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.cli.status.cluster_warnings import describe_warnings
from tests.support.endpoints import make_endpoints


def test_names_the_supervisors_warnings_and_unwritable_logs(tmp_path, monkeypatch):
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    directory = RunDirectory("one")
    logs = directory.path / "logs"
    logs.mkdir(parents=True)
    endpoints = make_endpoints(log_dir=str(logs), data_dir=str(directory.path))
    assert describe_warnings(directory, endpoints) == []

    directory.warnings.write_text("Ray stalls")
    (logs / "builder.jsonl").mkdir()
    traces = directory.path / "sequencer-0/builder/traces"
    traces.parent.mkdir(parents=True)
    traces.touch()
    assert describe_warnings(directory, endpoints) == [
        "WARNING: Ray stalls",
        f"WARNING: logs are being lost, because {logs}/builder.jsonl cannot be written: Is a directory",
        f"WARNING: traces are being lost, because {traces} cannot be written: Not a directory",
    ]
