"""Test API for the network between hosts: attach, partition, delay, narrow and heal. See `switch_process`."""

import signal
import socket
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import msgspec

from tests.hosts.switch import Condition, Direction
from tests.hosts.switch_process import (
    COMMAND_BYTES_MAX,
    Command,
    GetCounts,
    Link,
    Plug,
    Record,
    Response,
    SetConditions,
    Unplug,
)

REPOSITORY = Path(__file__).resolve().parents[2]
RESPONSE_S_MAX = 10.0
STOP_S_MAX = 5.0


class NetworkError(RuntimeError):
    """A switch or `ip` command failed. The message names the command."""


class Network:
    """Controls a switch process and its link conditions. Use it as a context manager to stop the process."""

    def __init__(self, seed: int = 1) -> None:
        self.hosts: list[str] = []
        """The names of all hosts that were ever attached, including `outside`."""
        self._conditions: dict[Direction, Condition] = {}
        parent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._control = parent_end
        self._control.settimeout(RESPONSE_S_MAX)
        with child_end:
            # A separate session keeps Ctrl-C from the switch, which the test must stop after the hosts.
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.hosts.switch_process", str(child_end.fileno()), str(seed)],
                pass_fds=[child_end.fileno()],
                cwd=REPOSITORY,
                start_new_session=True,
            )

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the switch, which also removes its devices."""
        self._control.close()
        try:
            self._process.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()

    def plug(self, host: str, device: str, pid: int | None, address: str) -> None:
        """Attach a host: as `eth0` in the network namespace of `pid`, or as `device` in this one if `pid` is None."""
        self._send_command(Plug(host, device))
        name = device
        if pid is not None:
            _ip("link", "set", "dev", device, "netns", str(pid))
            name = "eth0"
            _ip("link", "set", "dev", device, "name", name, pid=pid)
        # Keep the MAC address stable across reboots, because the other hosts cache it.
        _ip("link", "set", "dev", name, "address", _hardware_address(address), pid=pid)
        _ip("address", "add", address, "dev", name, pid=pid)
        _ip("link", "set", "dev", name, "up", pid=pid)
        if host not in self.hosts:
            self.hosts.append(host)

    def unplug(self, host: str) -> None:
        """Detach a host and remove its device. Its link conditions still apply when it is attached again."""
        self._send_command(Unplug(host))

    def cut(self, hosts: Collection[str], others: Collection[str] | None = None, *, both: bool = True) -> None:
        """Drop all frames from `hosts` to `others` (default: all other hosts), and the reverse too if `both`."""
        self._update_conditions(hosts, others, both, cut=True)

    def slow(
        self,
        hosts: Collection[str],
        others: Collection[str] | None = None,
        *,
        delay_s: float,
        loss: float = 0.0,
        both: bool = True,
    ) -> None:
        """Delay frames between two sets of hosts by `delay_s` each way, and drop the fraction `loss`."""
        self._update_conditions(hosts, others, both, delay_s=delay_s, loss=loss)

    def narrow(self, host: str, mbit_per_s: float) -> None:
        """Limit the total rate at which a host receives."""
        self._update_conditions(self.hosts, [host], False, bytes_per_s=mbit_per_s * 125_000)

    def slow_everywhere(self, delay_s: float, loss: float = 0.0) -> None:
        """Apply the delay and loss between every pair of hosts."""
        for host in self.hosts:
            self._update_conditions([host], None, False, delay_s=delay_s, loss=loss)

    def reconnect(self, hosts: Collection[str]) -> None:
        """End the cuts between `hosts` and all other hosts, and keep the other conditions."""
        self._update_conditions(hosts, None, True, cut=False)

    def heal(self) -> None:
        """Remove every condition."""
        self._conditions = {}
        self._send_conditions()

    def record(self, path: Path) -> None:
        """Write all further frames to *path*, one after the other."""
        self._send_command(Record(str(path)))

    def counts(self) -> dict[str, float]:
        """Return the switch's frame counters (passed, cut, lost, …) and its CPU time as `cpu_s`."""
        return self._send_command(GetCounts())

    def _update_conditions(
        self, hosts: Collection[str], others: Collection[str] | None, both: bool, **changes: float | bool
    ) -> None:
        for name in [*hosts, *(others or ())]:
            if name not in self.hosts:
                raise NetworkError(f"no host {name!r} is plugged in; there are {', '.join(self.hosts)}")
        far = others if others is not None else [name for name in self.hosts if name not in hosts]
        directions = [(near, other) for near in hosts for other in far if near != other]
        if both:
            directions += [(other, near) for near, other in directions]
        for direction in directions:
            now = self._conditions.get(direction, Condition())
            self._conditions[direction] = msgspec.structs.replace(now, **changes)
        self._send_conditions()

    def _send_conditions(self) -> None:
        links = tuple(Link(source, to, each) for (source, to), each in self._conditions.items())
        self._send_command(SetConditions(links))

    def _send_command(self, command: Command) -> dict[str, float]:
        self._control.send(msgspec.json.encode(command))
        message = self._control.recv(COMMAND_BYTES_MAX)
        if not message:
            raise NetworkError(f"the switch exited with status {self._process.poll()}")
        response = msgspec.json.decode(message, type=Response)
        if response.error:
            raise NetworkError(f"{command}: {response.error}")
        return response.counts


def _ip(*words: str, pid: int | None = None) -> None:
    inside = [] if pid is None else ["nsenter", "--target", str(pid), "--net"]
    done = subprocess.run([*inside, "ip", *words], capture_output=True, text=True, check=False, timeout=RESPONSE_S_MAX)
    if done.returncode:
        raise NetworkError(f"ip {' '.join(words)}: {done.stderr.strip()}")


def _hardware_address(address: str) -> str:
    octets = [int(part) for part in address.partition("/")[0].split(".")]
    return ":".join(f"{byte:02x}" for byte in (0x02, 0xFB, *octets))


def free_subnet() -> str:
    """The first of 10.77.0 to 10.77.15 that this machine has no address in; raises NetworkError when all are taken."""
    taken = subprocess.run(["ip", "-o", "-4", "address"], capture_output=True, text=True, check=True).stdout
    for third in range(16):
        if f" 10.77.{third}." not in taken:
            return f"10.77.{third}"
    raise NetworkError("10.77.0.0/24 to 10.77.15.0/24 are all in use on this machine")
