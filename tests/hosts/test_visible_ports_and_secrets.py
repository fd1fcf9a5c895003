"""Hosts expose only the documented ports, and secrets are readable only by their owner."""

import json
import re
import stat
from pathlib import Path

import pytest
from web3 import HTTPProvider, Web3

from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.hosts.capture import Capture
from tests.hosts.deployment import (
    DATA_DIRECTORY,
    EDGE,
    HEAD,
    NAME,
    OPERATOR,
    RUN_DIRECTORY,
    SEQUENCERS,
    SPARE,
    Deployment,
)
from tests.hosts.machine import SSH_PORT, Machine
from tests.hosts.sockets import exposed_sockets

pytestmark = [pytest.mark.hosts, pytest.mark.extended, pytest.mark.timeout(900)]

SECRETS = {"jwt.hex", "raft-password"}
LOG_SUFFIXES = (".jsonl", ".log", ".out", ".err")
RAY_PORT = re.compile(r"^(\d+)(?:-(\d+))?\s+(head|every host)\s", re.MULTILINE)


def secret_files(machine: Machine) -> list[Path]:
    """Return the JWT secret and Raft password files on a host."""
    places = (machine.file(RUN_DIRECTORY), machine.file(DATA_DIRECTORY))
    return [path for place in places for path in place.rglob("*") if path.name in SECRETS]


def documented_ray_ports(deployment: Deployment, machine: Machine) -> set[int]:
    """Return the ports that `flashblocks ray ports` lists for this host."""
    table = deployment.machines[OPERATOR].run("flashblocks", "ray", "ports").stdout
    ports: set[int] = set()
    for first, last, where in RAY_PORT.findall(table):
        if where == "every host" or machine.name == HEAD:
            ports.update(range(int(first), int(last or first) + 1))
    return ports


@pytest.mark.parametrize("name", [HEAD, *SEQUENCERS, EDGE])
def test_host_listens_only_on_documented_ports(deployment: Deployment, name: str) -> None:
    machine = deployment.machines[name]
    ours = {
        (entry["address"], entry["port"])
        for entry in deployment.endpoints["listens"]
        if entry["address"] == machine.address
    }
    for_ray = documented_ray_ports(deployment, machine)
    found = set(exposed_sockets(machine)) - {(machine.address, SSH_PORT)}
    undocumented = {(address, port) for address, port in found - ours if port not in for_ray}
    assert undocumented == set()
    assert ours - found == set(), "a documented port is not listening"
    assert list(exposed_sockets(machine, "--udp")) == []


def test_unused_hosts_listen_only_on_ssh(deployment: Deployment) -> None:
    for name in (OPERATOR, SPARE):
        machine = deployment.machines[name]
        assert set(exposed_sockets(machine)) == {(machine.address, SSH_PORT)}


def test_secrets_are_private_and_only_where_needed(deployment: Deployment) -> None:
    contents: dict[str, set[bytes]] = {name: set() for name in SECRETS}
    for machine in deployment.machines:
        found = secret_files(machine)
        needed = SECRETS if machine.name in SEQUENCERS else {"jwt.hex"} if machine.name in (EDGE, HEAD) else set()
        assert {path.name for path in found} == needed, machine.name
        tokens = [machine.file("/root/.ray/auth_token")] if machine.name != SPARE else []
        for path in (*found, *tokens):
            assert stat.S_IMODE(path.stat().st_mode) == 0o600, path
            assert path.stat().st_uid == 0
            contents.setdefault(path.name, set()).add(path.read_bytes())
        for root in (machine.file(RUN_DIRECTORY), machine.file(DATA_DIRECTORY)):
            assert not root.exists() or stat.S_IMODE(root.stat().st_mode) == 0o700, root
    assert {name: len(each) for name, each in contents.items()} == {"jwt.hex": 1, "raft-password": 1, "auth_token": 1}


def test_secrets_do_not_appear_in_command_lines_or_logs(deployment: Deployment) -> None:
    machine = deployment.machines[SEQUENCERS[0]]
    secrets = [path.read_text().strip() for path in secret_files(machine)]
    assert len(secrets) == len(SECRETS)
    secrets.append(machine.file("/root/.ray/auth_token").read_text().strip())
    secrets += (key[2:] for key in deployment.keys)
    lines = machine.run("ps", "-e", "-o", "args=").stdout
    places = [machine.file("/tmp"), machine.file(DATA_DIRECTORY)]
    logs = [path for place in places for path in place.rglob("*") if path.is_file() and path.suffix in LOG_SUFFIXES]
    assert logs
    for secret in secrets:
        assert len(secret) >= 32
        assert secret not in lines
        assert [path for path in logs if secret in path.read_text(errors="replace")] == []


def test_only_the_clusters_hosts_have_keys_with_funds(deployment: Deployment) -> None:
    found = deployment.endpoints
    eth = Web3(HTTPProvider(found["rpc"]["http"])).eth
    assert not any(eth.get_balance(account.address) for account in TEST_ACCOUNTS)
    assert len([key for key in deployment.keys if eth.get_balance(eth.account.from_key(key).address)]) == 10
    assert eth.accounts == []
    served = deployment.machines[OPERATOR].run("curl", "-s", f"{found['keeper'][0]}/endpoints.json").stdout
    assert json.loads(served)["genesis_hash"] == found["genesis_hash"]
    assert not [key for key in deployment.keys if key[2:] in served]
    head = deployment.machines[HEAD]
    copy = head.file(f"{RUN_DIRECTORY}/endpoints.json")
    copy.unlink()  # as a cleaner of /tmp does
    head.run("flashblocks", "status", "--name", NAME, check=False)
    assert json.loads(copy.read_bytes())["accounts"] == found["accounts"]
    for path in (copy, deployment.endpoints_path, deployment.machines[EDGE].file(f"{DATA_DIRECTORY}/accounts.json")):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600, path


def test_remote_admin_calls_require_secret(deployment: Deployment) -> None:
    head = deployment.machines[HEAD]
    found = deployment.endpoints
    body = '{"jsonrpc":"2.0","id":1,"method":"%s","params":[]}'
    curl = (
        "curl",
        "-s",
        "-H",
        "content-type: application/json",
        found["groups"][0]["actors"]["conductor"]["rpc"],
        "-d",
    )
    assert '"result"' in head.run(*curl, body % "conductor_leader").stdout
    assert "conductor_pause is for operators" in head.run(*curl, body % "conductor_pause").stdout
    assert "leads now" in head.run("flashblocks", "leader", "transfer", "--name", NAME).stdout


def test_no_captured_token_is_accepted(deployment: Deployment) -> None:
    head = deployment.machines[HEAD]
    capture = Capture(deployment.machines)
    head.run("flashblocks", "call", "flashblocks_story", "--on", "conductor,op-node", "--name", NAME)
    head.run("flashblocks", "drop", "0x" + "ab" * 32, "--name", NAME, check=False)
    head.run("flashblocks", "status", "--name", NAME, check=False)
    assert capture.accepted_tokens(HEAD, SEQUENCERS, EDGE, "--name", NAME) == []
    assert capture.plain_tokens() == set()
