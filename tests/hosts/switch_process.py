"""The switch process, which connects one TAP device per port to a `Switch`.

`network.Network` runs it as `python -m tests.hosts.switch_process CONTROL_FD SEED`. Each message on the control socket
is one JSON command or response. When the socket closes, the process exits and its devices disappear.
"""

import errno
import fcntl
import os
import select
import socket
import struct
import sys
import time
from random import Random

import msgspec

from tests.hosts.switch import Condition, Delivery, Switch

TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
FRAME_BYTES_MAX = 1_600  # MTU 1500, Ethernet header, room for a VLAN tag
FRAMES_PER_TURN_MAX = 64  # per port, so that a busy port does not starve the others
COMMAND_BYTES_MAX = 64 * 1024
IDLE_S = 1.0
REALTIME_PRIORITY = 1
DEVICE_GONE_ERRORS = (
    errno.EBADF,
    errno.EBADFD,
    errno.ENODEV,
)  # the host was killed, which destroyed its network namespace


class Link(msgspec.Struct, frozen=True):
    """One direction between two ports, and its condition."""

    source: str
    to: str
    condition: Condition


class Plug(msgspec.Struct, frozen=True, tag="plug"):
    """Create the TAP device `device` for a port, in this process's network namespace."""

    port: str
    device: str


class Unplug(msgspec.Struct, frozen=True, tag="unplug"):
    """Remove a port and its device."""

    port: str


class SetConditions(msgspec.Struct, frozen=True, tag="conditions"):
    """Replace all conditions."""

    links: tuple[Link, ...]


class Record(msgspec.Struct, frozen=True, tag="record"):
    """Write every frame that a host sends to a file."""

    path: str


class GetCounts(msgspec.Struct, frozen=True, tag="counts"):
    """Request the counts of passed, cut, lost and overflowed frames, and the CPU time used."""


class Response(msgspec.Struct, frozen=True):
    """The response to a command: the counters, or an error message."""

    counts: dict[str, float]
    error: str = ""


Command = Plug | Unplug | SetConditions | Record | GetCounts


class SwitchProcess:
    """The I/O layer around a `Switch`: reads and writes TAP devices and executes commands."""

    def __init__(self, control: socket.socket, switch: Switch) -> None:
        self._control = control
        self._switch = switch
        self._devices: dict[str, int] = {}  # port to file descriptor
        self._ports: dict[int, str] = {}
        self._capture: int | None = None
        self._decoder = msgspec.json.Decoder(Command)

    def run(self) -> None:
        """Forward frames until the control socket closes."""
        while True:
            due = self._switch.next_due()
            wait_s = IDLE_S if due is None else max(0.0, due - time.monotonic())
            # Use select, because poll and epoll round timeouts to whole milliseconds.
            ready, _, _ = select.select([self._control.fileno(), *self._ports], [], [], wait_s)
            self._deliver(self._switch.pop_due(time.monotonic()))
            for each in ready:
                if each != self._control.fileno():
                    self._forward_frames(each)
                elif not self._handle_command():
                    return

    def _forward_frames(self, device: int) -> None:
        port = self._ports.get(device)
        for _ in range(FRAMES_PER_TURN_MAX):
            if port is None:
                return
            try:
                frame = os.read(device, FRAME_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno not in DEVICE_GONE_ERRORS:
                    raise
                self._unplug(port)
                return
            if self._capture is not None:
                os.write(self._capture, frame)
            self._deliver(self._switch.on_frame(port, frame, time.monotonic()))

    def _deliver(self, deliveries: list[Delivery]) -> None:
        for to, frame in deliveries:
            try:
                os.write(self._devices[to], frame)
            except OSError:  # the device is down, full or gone; a real link would lose the frame too
                self._switch.counts["refused"] += 1

    def _handle_command(self) -> bool:
        message = self._control.recv(COMMAND_BYTES_MAX)
        if not message:
            return False
        try:
            response = self._execute(self._decoder.decode(message))
        except OSError as error:
            response = Response({}, str(error))
        self._control.send(msgspec.json.encode(response))
        return True

    def _execute(self, command: Command) -> Response:
        if isinstance(command, Plug):
            self._plug(command)
        elif isinstance(command, Unplug):
            self._unplug(command.port)
        elif isinstance(command, Record):
            self._capture = os.open(command.path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        elif isinstance(command, SetConditions):
            self._switch.set_conditions({(link.source, link.to): link.condition for link in command.links})
        return Response({**self._switch.counts, "cpu_s": time.process_time()})

    def _plug(self, command: Plug) -> None:
        self._unplug(command.port)
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        try:
            fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", command.device.encode(), IFF_TAP | IFF_NO_PI))
        except OSError:
            os.close(device)
            raise
        self._devices[command.port] = device
        self._ports[device] = command.port
        self._switch.plug(command.port)

    def _unplug(self, port: str) -> None:
        device = self._devices.pop(port, None)
        if device is not None:
            del self._ports[device]
            os.close(device)
        self._switch.unplug(port)


def main() -> None:
    """Run the switch. The arguments are the control socket's descriptor and the random seed."""
    try:  # the hosts' processes load the machine heavily, and the switch must not wait for the CPU
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(REALTIME_PRIORITY))
    except PermissionError:
        os.setpriority(os.PRIO_PROCESS, 0, -15)
    with socket.socket(fileno=int(sys.argv[1])) as control:
        SwitchProcess(control, Switch(Random(int(sys.argv[2])))).run()


if __name__ == "__main__":
    main()
