"""The simulated hosts: isolation, network conditions and cleanup."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from flashblocks.actors.cluster.reaper import descendants
from tests.hosts.machine import SSH_PORT, MachineError
from tests.hosts.machines import Machines
from tests.hosts.network import REPOSITORY

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(120)]

PORT = 5999
LISTEN_S = 2.0
LISTEN = f"""
import socket, time
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(("0.0.0.0", {PORT}))
print("ready", flush=True)
count, end = 0, time.monotonic() + {LISTEN_S}
while (left := end - time.monotonic()) > 0:
    udp.settimeout(left)
    try:
        if udp.recv(16) == b"end":
            break
        count += 1
    except TimeoutError:
        break
print(count)
"""
SEND = """
import socket, sys
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for _ in range(int(sys.argv[2])):
    udp.sendto(b"hello", (sys.argv[1], int(sys.argv[3])))
"""


@pytest.fixture(scope="module")
def three_hosts() -> Iterator[Machines]:
    with Machines(["a", "b", "c"]) as machines:
        yield machines


@pytest.fixture(autouse=True)
def heal_network(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "three_hosts" in request.fixturenames:
        request.getfixturevalue("three_hosts").network.heal()


def received(machines: Machines, source: str, to: str, count: int = 20) -> int:
    """Send `count` datagrams from one host to another and return how many arrive."""
    listener = subprocess.Popen(
        machines[to].wrap_command(sys.executable, "-S", "-c", LISTEN), stdout=subprocess.PIPE, text=True
    )
    with listener:
        assert listener.stdout is not None
        assert listener.stdout.readline() == "ready\n"
        machines[source].run(sys.executable, "-S", "-c", SEND, machines.address(to), str(count), str(PORT))
        return int(listener.stdout.readline())


def test_each_host_has_own_name_address_processes_and_files(three_hosts: Machines) -> None:
    for machine in three_hosts:
        assert machine.run("hostname").stdout.strip() == machine.name
        assert machine.address in machine.run("ip", "-4", "-o", "address").stdout
        machine.run("sh", "-c", "for place in ~ /tmp /run /var/tmp /dev/shm; do echo $(hostname) > $place/mine; done")
    for machine in three_hosts:
        found = machine.run("sh", "-c", "cat ~/mine /tmp/mine /run/mine /var/tmp/mine /dev/shm/mine").stdout.split()
        assert found == [machine.name] * 5
        assert machine.file("/tmp/mine").read_text().strip() == machine.name
        assert machine.run("ls", "/proc/1/exe").returncode == 0
        assert "sshd" in machine.run("ps", "-p", "1", "-o", "comm=").stdout


@pytest.mark.parametrize("place", ["/etc", "/var", str(REPOSITORY), sys.prefix, sys.base_prefix])
def test_shared_directories_are_read_only(three_hosts: Machines, place: str) -> None:
    three_hosts["a"].run("test", "-r", place)
    with pytest.raises(MachineError, match="Read-only"):
        three_hosts["a"].run("touch", f"{place}/written-by-a-host")


def test_ssh_works_and_rsync_keeps_file_mode(three_hosts: Machines) -> None:
    key = three_hosts["a"].file("/root/.ssh/id_ed25519")
    key.write_bytes(three_hosts.key.read_bytes())
    key.chmod(0o600)
    secret = three_hosts["a"].file("/root/secret")
    secret.write_text("word")
    secret.chmod(0o600)
    shell = "ssh -o StrictHostKeyChecking=accept-new"
    assert three_hosts["a"].run(*shell.split(), "b", "hostname; which flashblocks").stdout.splitlines()[0] == "b"
    three_hosts["a"].run("rsync", "--rsh", shell, "-avz", "/root/secret", "root@b:~/delivered")
    assert three_hosts["b"].run("stat", "--format", "%a %s", "/root/delivered").stdout == "600 4\n"


def test_cut_blocks_both_directions_between_named_hosts(three_hosts: Machines) -> None:
    three_hosts.network.cut(["a"], ["b"])
    assert received(three_hosts, "a", "b") == 0
    assert received(three_hosts, "b", "a") == 0
    assert received(three_hosts, "a", "c") == 20
    three_hosts.network.heal()
    assert received(three_hosts, "a", "b") == 20


def test_one_way_cut_leaves_other_direction_open(three_hosts: Machines) -> None:
    assert received(three_hosts, "b", "a") == 20
    three_hosts.network.cut(["a"], both=False)
    assert received(three_hosts, "a", "b") == 0
    assert received(three_hosts, "b", "a") == 20


def test_configured_delay_is_applied(three_hosts: Machines) -> None:
    three_hosts.network.slow(["a"], ["b"], delay_s=0.05)
    script = f"import socket; socket.create_connection(({three_hosts.address('b')!r}, {SSH_PORT})).recv(4)"
    began = time.monotonic()
    three_hosts["a"].run(sys.executable, "-S", "-c", script)
    assert time.monotonic() - began > 0.2, "two round trips of 100 ms: the handshake, and the banner"


def test_configured_loss_is_applied(three_hosts: Machines) -> None:
    before = three_hosts.network.counts()["lost"]
    three_hosts.network.slow(["a"], ["b"], delay_s=0.0, loss=0.5)
    count = received(three_hosts, "a", "b", 200)
    assert 60 <= count <= 140
    assert three_hosts.network.counts()["lost"] - before >= 200 - count


def test_killed_host_loses_processes_and_keeps_home_after_boot(three_hosts: Machines) -> None:
    machine = three_hosts["c"]
    machine.run("sh", "-c", "echo kept > ~/kept; echo gone > /tmp/gone")
    sleeper = subprocess.Popen(machine.wrap_command("sleep", "600"))
    machine.kill()
    assert sleeper.wait(10) != 0
    assert not machine.is_up
    with pytest.raises(MachineError, match="c is down"):
        machine.run("true")
    machine.boot()
    assert machine.run("cat", "kept").stdout == "kept\n"
    assert not machine.file("/tmp/gone").exists()
    assert received(three_hosts, "a", "c") == 20


TWO_HOSTS = """
import sys, time
from tests.hosts.machines import Machines
with Machines(["a", "b"]) as machines:
    machines["a"].run("sh", "-c", "setsid sleep 600 >/dev/null 2>&1 &")
    print(machines.key.parent, flush=True)
    if sys.argv[1] == "raise":
        raise SystemExit("on purpose")
    if sys.argv[1] == "wait":
        time.sleep(600)
"""


def start_two_hosts(way: str) -> tuple[subprocess.Popen[str], Path]:
    """Start a process that creates two hosts and exits as *way* says. Return it and the hosts' directory."""
    process = subprocess.Popen(
        [sys.executable, "-c", TWO_HOSTS, way],
        cwd=REPOSITORY,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    return process, Path(process.stdout.readline().strip())


def leftovers(folder: Path, watched: set[int], until_s: float = 10.0) -> list[str]:
    """Return the processes, devices, namespaces and mounts of a finished run that remain after *until_s*."""
    deadline = time.monotonic() + until_s
    while True:
        left = [f"process {pid}" for pid in watched if Path(f"/proc/{pid}").exists()]
        devices = subprocess.run(["ip", "-o", "link"], capture_output=True, text=True, check=True).stdout
        left += [line for line in devices.splitlines() if folder.name[-8:] in line]
        names = subprocess.run(["lsns", "-o", "COMMAND"], capture_output=True, text=True, check=False)
        left += [line for line in names.stdout.splitlines() if folder.name in line]
        left += ["unknown namespaces: a process exited while lsns was running"] if names.returncode else []
        left += [line for line in Path("/proc/self/mounts").read_text().splitlines() if folder.name in line]
        if not left or time.monotonic() > deadline:
            return left
        time.sleep(0.05)


@pytest.mark.parametrize(("way", "status"), [("end", 0), ("raise", 1), ("wait", -signal.SIGINT)])
def test_nothing_is_left_after_success_failure_and_ctrl_c(way: str, status: int) -> None:
    process, folder = start_two_hosts(way)
    with process:
        watched = set(descendants(process.pid))
        if way == "wait":
            assert watched, "the hosts run"
            process.send_signal(signal.SIGINT)
        assert process.wait(30) == status, process.stderr and process.stderr.read()
    assert leftovers(folder, watched) == []
    assert not folder.exists()


def test_killed_test_run_leaves_only_files_until_next_run() -> None:
    process, folder = start_two_hosts("wait")
    with process:
        watched = set(descendants(process.pid))
        process.kill()
    assert leftovers(folder, watched) == []
    assert folder.exists()
    with Machines([]):
        assert not folder.exists()


def test_boot_failure_reports_reason_and_cleans_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.hosts.machine.SSHD_CONFIG", "no such setting\n")
    machines = Machines(["a"])
    before = set(descendants(os.getpid()))
    with pytest.raises(MachineError, match=r"no such setting|Bad configuration"):
        machines.__enter__()
    assert set(descendants(os.getpid())) <= before
    assert not machines.key.parent.exists()
