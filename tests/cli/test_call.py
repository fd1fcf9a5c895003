"""`flashblocks call` reaches exactly the chosen components, with a token, and fails if any call does."""

import asyncio
import json
from threading import Thread

import pytest
import structlog

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory
from flashblocks.actors.links.jsonrpc.operator_methods import require_token
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.cli import call
from flashblocks.cli.main import main
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from tests.promises.survey import missing_keys
from tests.support.endpoints import write_endpoints
from tests.support.ports import CLOSED_ADDRESS

SECRET = b"\x5a" * 32
LEADER = "sequencer-1"
METHODS = ("conductor_pause", "conductor_overrideLeader", "admin_overrideLeader", "admin_echo")


class Cluster:
    """Three groups' conductors and op-nodes, which note the operators' calls that they carry out."""

    def __init__(self, loop):
        self.loop = loop
        self.servers = []
        self.called = []
        self.refusing = set()
        self.groups = [
            {"name": name, "actors": {each: {"rpc": self.serve(name, each)} for each in ("conductor", "op-node")}}
            for name in ("sequencer-0", LEADER, "sequencer-2")
        ]

    def serve(self, group, component):
        async def carry_out(*params):
            if group in self.refusing:
                raise RpcError(SERVER_ERROR, "not now")
            self.called.append(f"{group}/{component}")
            return list(params) or None

        async def status():
            return {"role": "leader" if group == LEADER else "follower", "epoch": 1}

        methods = {**require_token(SECRET, dict.fromkeys(METHODS, carry_out)), "flashblocks_status": status}
        self.servers.append(server := RpcServer("127.0.0.1", 0, methods, name=group, log=structlog.get_logger()))
        self.run(server.start())
        return server.url

    def run(self, coroutine):
        asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(30)

    def write(self):
        write_endpoints(self.directory.endpoints, groups=self.groups, jwt_secret=str(self.secret_file))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    loop = asyncio.new_event_loop()
    (thread := Thread(target=loop.run_forever)).start()
    started = Cluster(loop)
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path))
    started.directory = RunDirectory("default")
    started.directory.path.mkdir(parents=True)
    started.secret_file = tmp_path / "secret"
    started.secret_file.write_text(SECRET.hex())
    started.write()
    monkeypatch.setattr(call, "find_cluster", lambda *_, **__: started.directory)
    yield started
    for server in started.servers:
        started.run(server.close())
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.mark.parametrize(
    ("on", "called"),
    [
        ("conductor", "sequencer-0/conductor sequencer-1/conductor sequencer-2/conductor"),
        ("leader/op-node", "sequencer-1/op-node"),
        ("followers/conductor", "sequencer-0/conductor sequencer-2/conductor"),
        ("sequencer-2/op-node,leader/conductor,sequencer-1/conductor", "sequencer-1/conductor sequencer-2/op-node"),
    ],
)
def test_each_chosen_component_is_called_once(on, called, cluster, capsys):
    assert main(["call", "conductor_pause", "--on", on]) == 0
    assert sorted(cluster.called) == called.split()
    assert sorted(capsys.readouterr().out.splitlines()) == [f"{each}: ok" for each in called.split()]


def test_parameters_are_json_or_else_strings(cluster, capsys):
    assert main(["call", "admin_echo", "true", "7", "0x7", "enabled", '"8"', "--on", "leader/op-node", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)[0]["result"] == [True, 7, "0x7", "enabled", "8"]


def test_a_hash_or_address_needs_no_prefix_unless_it_is_quoted(cluster, capsys):
    params = ["1" * 64, "AB" * 20, f'"{"ab" * 20}"']
    assert main(["call", "admin_echo", *params, "--on", "leader/op-node", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)[0]["result"] == ["0x" + "1" * 64, "0x" + "ab" * 20, "ab" * 20]


def test_a_failure_stops_no_other_call_and_fails_the_command(cluster, capsys):
    cluster.refusing.add("sequencer-0")
    cluster.groups[1]["actors"]["conductor"]["rpc"] = f"http://{CLOSED_ADDRESS}"
    cluster.write()
    assert main(["call", "conductor_pause", "--on", "conductor", "--json"]) == 1
    printed = capsys.readouterr()
    assert [each["outcome"] for each in json.loads(printed.out)] == ["rejected", "unknown", "succeeded"]
    assert not missing_keys("call", json.loads(printed.out))
    assert "did not succeed on 2 of 3" in printed.err


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("conductor_pause", "choose the components"),
        ("conductor_pause --on conductor,sequencer-9/conductor", "no such component"),
        ("conductor_pause --on conductor,http://127.0.0.1:1", "not both"),
        ("conductor_overrideLeader true --on conductor", "exactly one target"),
        ("conductor_overrideLeader 0 --on conductor", "exactly one target"),
        ("admin_overrideLeader --on followers/op-node", "exactly one target"),
        ("admin_overrideLeader false --on op-node", "exactly one target"),
        ("conductor_overrideLeader true --conductor http://127.0.0.1:1,http://127.0.0.1:2", "exactly one target"),
    ],
)
def test_a_mistake_calls_nothing(command, message, cluster, capsys):
    assert main(["call", *command.split()]) == 2
    assert message in capsys.readouterr().err and not cluster.called


def test_an_override_is_set_on_one_and_cleared_on_all(cluster):
    assert main(["call", "conductor_overrideLeader", "true", "--on", "sequencer-0/conductor"]) == 0
    assert main(["call", "conductor_overrideLeader", "false", "--on", "conductor"]) == 0
    assert len(cluster.called) == 4


def test_a_url_gets_only_the_secret_that_is_named(cluster, capsys):
    command = ["call", "conductor_pause", "--conductor", cluster.groups[0]["actors"]["conductor"]["rpc"]]
    assert main(command) == 1
    assert "--jwt-secret" in capsys.readouterr().err and not cluster.called
    assert main([*command, "--jwt-secret", str(cluster.secret_file)]) == 0


@pytest.mark.parametrize("form", [[], ["--json"]])
def test_a_result_is_printed_unchanged(form, cluster, capsys):
    texts = ["op-node:v1@sha256:ab", "http://host:8080/@team/x"]
    assert main(["call", "admin_echo", *texts, "--on", "sequencer-0/conductor", *form]) == 0
    printed = capsys.readouterr().out
    assert all(text in printed for text in texts)
