"""The process that decides which new connections may open during a partition on one machine.

All components use the same address, and nftables cannot tell which process sent a packet. A partition's rule therefore
drops every SYN to a side's ports, and copies it to the gate through NFLOG. The gate finds the sender, and sends the SYN
again with a mark unless it came from another side. That takes a few milliseconds, whatever the injector is doing.

    python -P -m flashblocks.chaos.faults.connection_gate SIDES

SIDES is a JSON list of lists of `Member`. The gate prints its number, and runs until it can read from stdin.
"""

from __future__ import annotations

import json
import select
import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from flashblocks.chaos.faults.sockets import Member, current_pids, socket_inodes

GATES_MAX = 256
FIRST_LOG_GROUP = 0xFB00
FIRST_MARK = 0xFB0000
MESSAGE_BYTES_MAX = 1 << 17
BATCH_MESSAGES_MAX = 256

# From linux/netlink.h, linux/inet_diag.h and linux/netfilter/nfnetlink_log.h.
MESSAGE_HEADER = struct.Struct("=IHHII")
ATTRIBUTE_HEADER = struct.Struct("=HH")
NETLINK_SOCK_DIAG = 4
NETLINK_NETFILTER = 12
NLM_F_REQUEST = 1
NLM_F_ACK = 4
SOCK_DIAG_BY_FAMILY = 20
DIAG_INODE_OFFSET = 68
NFULNL_MSG_CONFIG = 0x401
NFGEN_HEADER_BYTES = 4
NFULA_CFG_CMD = 1
NFULA_CFG_MODE = 2
NFULA_CFG_QTHRESH = 5
NFULNL_CFG_CMD_BIND = 1
NFULNL_COPY_PACKET = 2
NFULA_PAYLOAD = 9
NFULA_PREFIX = 10
IPV6_HEADER_BYTES = 40
TCP_CHECKSUM_OFFSET = 16


def gate_rule(gate: int, side: int, ports: str) -> str:
    """Return the nft rule that hands new connections to a side's `ports` to a gate. Its chain's priority is `gate`.

    Several partitions thus see a SYN in the order of their gates, and a gate's mark also passes the earlier rules.
    """
    return (
        f"tcp dport {ports} tcp flags & (syn | ack) == syn meta mark != {FIRST_MARK + gate}-{FIRST_MARK + GATES_MAX} "
        f'log prefix "{side}" group {FIRST_LOG_GROUP + gate} drop'
    )


class Syn(NamedTuple):
    """A packet that opens a TCP connection to a server on `server_side`."""

    server_side: int
    family: socket.AddressFamily
    source: bytes
    destination: bytes
    ip_header: bytes
    segment: bytes

    @classmethod
    def parse(cls, server_side: int, packet: bytes) -> Syn:
        """Split an IPv4 or IPv6 packet."""
        if packet[0] >> 4 == 4:
            size = 4 * (packet[0] & 0xF)
            return cls(server_side, socket.AF_INET, packet[12:16], packet[16:20], packet[:size], packet[size:])
        size = IPV6_HEADER_BYTES
        return cls(server_side, socket.AF_INET6, packet[8:24], packet[24:40], packet[:size], packet[size:])

    def find_sender(self, diagnostics: socket.socket) -> int:
        """Return the inode of the socket that sent the packet, or 0 if that has been closed."""
        any_state = any_cookie = -1
        fields = self.segment[:4], self.source, self.destination, 0, any_cookie
        query = struct.pack("=BBxxi4s16s16sIq", self.family, socket.IPPROTO_TCP, any_state, *fields)
        kind, reply = _request(diagnostics, SOCK_DIAG_BY_FAMILY, 0, query)
        return struct.unpack_from("=I", reply, DIAG_INODE_OFFSET)[0] if kind == SOCK_DIAG_BY_FAMILY else 0

    def send(self, mark: int) -> None:
        """Send the packet again, with the checksum that the kernel omits on loopback."""
        segment = bytearray(self.segment)
        struct.pack_into("!H", segment, TCP_CHECKSUM_OFFSET, 0)
        words = self.source + self.destination + segment + bytes(len(segment) % 2)
        checksum = -(int.from_bytes(words) + socket.IPPROTO_TCP + len(segment)) % 0xFFFF
        struct.pack_into("!H", segment, TCP_CHECKSUM_OFFSET, checksum)
        with socket.socket(self.family, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
            raw.sendto(self.ip_header + segment, (socket.inet_ntop(self.family, self.destination), 0))


def _request(link: socket.socket, kind: int, flags: int, body: bytes) -> tuple[int, bytes]:
    """Send a netlink request, and return the type and the body of the reply."""
    link.send(MESSAGE_HEADER.pack(MESSAGE_HEADER.size + len(body), kind, NLM_F_REQUEST | flags, 0, 0) + body)
    return next(_split(link.recv(MESSAGE_BYTES_MAX), MESSAGE_HEADER))


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each netlink message or attribute."""
    while data:
        size, kind, *_ = header.unpack_from(data)
        yield kind, data[header.size : size]
        data = data[size + -size % 4 :]


def _bind_free_group(log: socket.socket) -> int:
    """Subscribe to a log group that no other gate has, and return this gate's number."""
    settings = {
        NFULA_CFG_CMD: bytes([NFULNL_CFG_CMD_BIND]),
        NFULA_CFG_MODE: struct.pack("!IBx", 0xFFFF, NFULNL_COPY_PACKET),
        NFULA_CFG_QTHRESH: struct.pack("!I", 1),  # deliver each packet at once
    }
    attributes = b"".join(
        ATTRIBUTE_HEADER.pack(ATTRIBUTE_HEADER.size + len(value), kind) + value + bytes(-len(value) % 4)
        for kind, value in settings.items()
    )
    for gate in range(GATES_MAX):
        _, reply = _request(log, NFULNL_MSG_CONFIG, NLM_F_ACK, struct.pack("!xxH", FIRST_LOG_GROUP + gate) + attributes)
        if struct.unpack_from("=i", reply) == (0,):
            return gate
    sys.exit("no NFLOG group is available; load the kernel module nfnetlink_log")


def _receive(log: socket.socket) -> list[Syn]:
    """Return the packets that are waiting. A client repeats a SYN that was lost because too many were."""
    packets = []
    with suppress(OSError):
        for _ in range(BATCH_MESSAGES_MAX):
            for _, body in _split(log.recv(MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT), MESSAGE_HEADER):
                attributes = dict(_split(body[NFGEN_HEADER_BYTES:], ATTRIBUTE_HEADER))
                if NFULA_PAYLOAD in attributes:
                    packets.append(Syn.parse(int(attributes[NFULA_PREFIX].rstrip(b"\0")), attributes[NFULA_PAYLOAD]))
    return packets


def run_gate(sides: Sequence[Sequence[Member]]) -> None:
    """Pass the connections that stay on one side, and those from outside the cluster."""
    with (
        socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as log,
        socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as diagnostics,
    ):
        gate = _bind_free_group(log)
        print(gate, flush=True)
        while log in select.select([log, sys.stdin], [], [])[0]:
            packets = _receive(log)
            side_by_inode = {
                inode: side for side, own in enumerate(sides) for inode in socket_inodes(current_pids(own))
            }
            for syn in packets:
                if side_by_inode.get(syn.find_sender(diagnostics), syn.server_side) == syn.server_side:
                    with suppress(OSError):
                        syn.send(FIRST_MARK + gate)


if __name__ == "__main__":
    run_gate([[Member(*member) for member in side] for side in json.loads(sys.argv[1])])
