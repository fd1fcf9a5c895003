"""A usage mistake gets one line, with a suggestion where there is one, and no Python name or traceback."""

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.cli.main import main

HUGE = "9" * 30
DRY_RAY = "ray start --dry-run --node-address 127.0.0.1"


def run(words, capsys):
    """Return the exit status and the only line of the error."""
    try:
        status = main(words)
    except SystemExit as exited:
        status = exited.code
    (line,) = capsys.readouterr().err.splitlines()
    return status, line


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "run"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "binary" / "token"))
    (tmp_path / "directory").mkdir()
    (tmp_path / "binary").write_bytes(b"\xff\0")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("stauts", "unknown command 'stauts'; did you mean status?"),
        ("start", "did you mean up?"),
        ("stop", "did you mean down?"),
        ("up --grups 3", "--grups 3; did you mean --groups?"),
        ("up --fork-url=x", "did you mean --fork?"),
        ("up --zzz", "unrecognized arguments: --zzz (see flashblocks up --help)"),
        ("up --block-time 200ms", "expected seconds, such as 2, or 0.2 for 200 ms blocks; got '200ms'"),
        ("up --groups five", "--groups: expected a whole number, got 'five'"),
        ("up --set builder.max_gas=1", "did you mean max_gas_per_txn?"),
        ("up --set builder.end_buffer_ms=x", "--set builder.end_buffer_ms: expected a whole number"),
        ("up --set websocket-proxy.api_keys=a:1 --set websocket_proxy.api-keys=b:2", "api-keys is repeated"),
        ("up --set websocket-proxy.metrics_global_labels=a=1,a=2", "metrics_global_labels: 'a' is repeated"),
        ("up --upgrade lagoon@+60s --upgrade lagoon@+90s", "--upgrade: 'lagoon' is repeated"),
        ("up --operator-addresses 10.0.0.1 --operator-addresses 10.0.0.2", "--operator-addresses: is repeated"),
        ("run conductor --raft-peers a=h:1,b=h:2,b=h:3", "--raft-peers: 'b' is repeated"),
        ("run conductor --raft-peers a=h:1 --raft-peers b=h:2", "--raft-peers: is repeated"),
        ("load --tps fast", "--tps: expected a number, got 'fast'"),
        ("leader kil", "did you mean kill? The choices are show, transfer, kill"),
        ("drill run all --tsp 3", "did you mean --tps? (see flashblocks drill run --help)"),
        ("drill run all --block-time 2,fast", "expected seconds"),
        ("ray start --haed", "did you mean --head?"),
        ("run builder --rpc-prot 1", "did you mean --rpc-port?"),
        ("run builder --rpc-port x", "--rpc-port: expected a whole number, got 'x'"),
    ],
)
def test_mistake_is_explained(command, message, capsys):
    status, line = run(command.split(), capsys)
    assert status == 2
    assert message in line


@pytest.mark.parametrize(
    "command",
    [
        *("up --fork", "up --l1", "status --conductor", "rewind --conductor", "watch --url", "trace --jaeger"),
        *("load --rpc", "load --stream", "audit --rpc", "audit --stream", "ray start --gcs-storage"),
    ],
)
def test_url_with_a_comment_is_rejected(command, capsys):
    status, line = run([*command.split(), "http://127.0.0.1:1/path  # checked", "--help"], capsys)
    assert status == 2
    assert f"{command.split()[-1]}: a URL contains white space" in line


@pytest.mark.parametrize(
    ("command", "status", "message"),
    [
        ("up --block-time nan", 2, "expected seconds"),
        ("up --block-time inf", 2, "expected seconds"),
        ("up --chain-id -1", 1, "--chain-id -1"),
        (f"up --chain-id {HUGE}", 1, "--chain-id"),
        (f"up --keep-blocks {HUGE}", 1, "--keep-blocks"),
        ("up --groups 0", 1, "--groups 0"),
        ("up --genesis missing", 1, "missing"),
        ("up --alloc directory", 1, "directory"),
        ("up --data-dir binary", 1, "Not a directory"),
        (f"up --data-dir {HUGE * 10}", 1, "File name too long"),
        ("up --builder {a}'", 1, "No closing quotation"),
        (f"up --address auto --port-offset {HUGE}", 1, "--port-offset"),
        ("up @directory", 2, "@directory"),
        ("down --name ..", 2, "the name of a cluster"),
        ("leader show --name missing", 1, "no cluster named 'missing'"),
        ("leader transfer --name=", 2, "the name of a cluster"),
        ("watch --url http://127.0.0.1", 2, "expected a WebSocket URL"),
        ("watch --url ws://[", 2, "expected a WebSocket URL"),
        ("watch --url ws://127.0.0.1:99999", 2, "expected a WebSocket URL"),
        ("rollout --timeout nan", 2, "--timeout nan"),
        ("scale --timeout 0", 2, "--timeout 0"),
        ("drop 0x12", 1, "expected a transaction hash"),
        ("rewind latest --reason a", 2, "expected a whole number"),
        ("rotate-secrets --new-jwt-secret=", 2, "the path is empty"),
        ("backup", 2, "DEST"),
        ("restore missing --data-dir new", 1, "missing"),
        ("restore binary --data-dir new", 1, "binary"),
        ("replace-host 127.0.0.2", 2, "NEW"),
        ("incident --from missing", 1, "--from missing"),
        ("incident --seconds nan", 2, "--seconds nan"),
        ("metrics --name a/b", 2, "the name of a cluster"),
        ("env --name missing", 1, "no cluster named 'missing'"),
        ("genesis --rollup --chain-id -1", 1, "--chain-id -1"),
        (f"genesis --timestamp {HUGE}", 1, "--timestamp"),
        ("replay binary --sub-blocks 0", 2, "--sub-blocks"),
        ("run nothing", 2, "invalid choice"),
        (f"{DRY_RAY} --head --port-offset {HUGE}", 2, "--port-offset"),
        (f"{DRY_RAY} --head-address http://127.0.0.1", 2, "--head-address"),
        (f"{DRY_RAY} --head --resources [", 2, "--resources"),
        ("ray token", 1, "binary"),
        ("drill run nothing", 2, "nothing"),
        ("drill report binary", 2, "binary"),
        ("drill simulate --seeds -1", 2, "--seeds -1"),
        ("drill soak --tps nan", 2, "--tps nan"),
    ],
)
def test_unusable_value_gets_one_line(command, status, message, capsys):
    found, line = run(command.split(), capsys)
    assert found == status
    assert message in line


def test_down_does_not_take_a_path_for_a_name(tmp_path, capsys):
    assert run(["down", "--name", str(tmp_path / "directory")], capsys)[0] == 2
    assert (tmp_path / "directory").is_dir()


def test_alternative_to_a_suggested_command_has_its_own_line(capsys):
    assert main(["status", "--name", "missing"]) == 1
    assert capsys.readouterr().err.splitlines() == [
        "flashblocks status: no cluster named 'missing' is running; start one with: flashblocks up --name missing",
        "For conductors that you run yourself, pass --conductor URL.",
    ]
