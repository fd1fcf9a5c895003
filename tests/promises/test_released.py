"""The parts of the previous release's documented interface that can be checked without a cluster."""

import ast
import inspect
import json
import re
from pathlib import Path

import pytest

import flashblocks
from flashblocks.actors.cluster.ray_actor import ComponentActor
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.actors.hosts.agent import HostAgent
from flashblocks.actors.hosts.jaeger import HeadJaeger
from flashblocks.chaos.api import Chain
from flashblocks.cli import watch
from flashblocks.cli.main import main
from flashblocks.tracing import names
from tests.promises.documented import UserDocs, previous_user_docs
from tests.promises.survey import RELEASED_FILE, missing, missing_keys, options, python_names, released

ROOT = Path(__file__).parents[2]


@pytest.mark.extended
def test_only_documented_names_are_recorded(tmp_path: Path) -> None:
    record = json.loads(RELEASED_FILE.read_bytes())
    assert previous_user_docs(tmp_path).select(record) == record, "run: python -m tests.promises.documented"


def test_names_are_promised_by_the_code_in_user_docs(tmp_path: Path) -> None:
    (tmp_path / "docs/design").mkdir(parents=True)
    (tmp_path / "docs/design/raft.md").write_text("`links_accepted`")
    (tmp_path / "README.md").write_text("A term is in `groups`, as `role` and `roles_seen`. Run the drills `kill-…`.")
    keys = "groups groups[].role groups[].term groups[].links_accepted roles seen"
    record = {
        "json": {"status": keys, "drop": "dropped"},
        "drills": {"names": "kill-leader hang-leader"},
        "rpc": {"rpc-node": "eth_call flashblocks_story"},
    }
    assert UserDocs(tmp_path).select(record) == {
        "json": {"status": "groups groups[].role"},
        "drills": {"names": "kill-leader"},
        "rpc": {"rpc-node": "eth_call"},
    }


def test_loss_of_a_documented_name_is_noticed_unlike_that_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(Chain, "kill_leader")
    monkeypatch.delattr(Chain, "fault_scope")
    assert missing("python", python_names()) == {"Chain": ["kill_leader"]}
    monkeypatch.setattr(watch, "configure", lambda parser, _: parser.add_argument("--count"))
    assert missing("options", options()) == {"watch": ["--json", "--name", "--url"]}


def test_released_options_are_accepted() -> None:
    assert missing("options", options()) == {}


@pytest.mark.parametrize(
    ("line", "status"),
    [
        pytest.param(line, status, marks=[pytest.mark.extended] * ("--seeds 1" in line or "--duration 1" in line))
        for line, status in released("exit").items()
    ],
)
def test_exit_status_is_unchanged(line: str, status: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "none"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    try:
        found = main(line.split())
    except SystemExit as end:
        found = int(end.code or 0)
    assert found == status


@pytest.mark.extended
@pytest.mark.parametrize(("command", "more"), [("drill list", []), ("drill simulate", ["--seeds", "1"])])
def test_released_json_keys_are_printed(command: str, more: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command.split(), *more, "--json"]) == 0
    assert not missing_keys(command, json.loads(capsys.readouterr().out))


def test_a_missing_json_key_is_noticed():
    assert missing_keys("leader show", {"active": True}, {"epoch": 1, "other": {"group": ""}}) == {"group"}


def test_released_drills_are_listed(capsys):
    assert main(["drill", "list", "--json"]) == 0
    assert missing("drills", {"names": [drill["name"] for drill in json.loads(capsys.readouterr().out)]}) == {}


def test_released_span_and_attribute_names_are_defined():
    assert set(released("traces")) <= {value for key, value in vars(names).items() if key.isupper()}


def test_released_make_targets_exist() -> None:
    rules = re.findall(r"^([a-z][a-z0-9 -]*):(?! \w+ =)", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(released("make").split()) <= set(" ".join(rules).split())


def test_released_python_names_exist():
    assert missing("python", python_names()) == {}


@pytest.mark.extended
def test_documented_log_events_are_logged():
    events = {
        node.args[0].value
        for path in (Path(flashblocks.__file__).parent / "actors").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant)
    }
    assert set(released("log events")) <= events


@pytest.mark.parametrize(
    ("actor", "methods"),
    [
        (
            ComponentActor,
            "_create_component _on_started _run_thread _write_atomically _write_pid_file "
            "info request serve status stop",
        ),
        (
            HostAgent,
            "_chain_conflict _read_spec _report _restore _store_spec _watch_controller busy_addresses "
            "deliver fetch poll_report prepare remove request send_signal stop_watching_controller write_endpoints "
            "write_secrets",
        ),
        (HeadJaeger, "stop wait_until_started"),
    ],
)
def test_actor_classes_keep_the_methods_that_a_running_release_has_pickled(actor: type, methods: str) -> None:
    """An upgrade fails if a method is missing, and the way back if one was added."""
    assert {name for name, _ in inspect.getmembers(actor, inspect.isfunction)} == {"__init__", *methods.split()}
