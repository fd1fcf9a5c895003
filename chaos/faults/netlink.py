"""The kernel's interfaces that link faults need and `nft` lacks: packet queues, and the owner of a connection."""

import collections
import os
import select
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.local.firewall import run_nft

QUEUE_NUMBERS = range(0xFB00, 0xFC00)
QUEUED_PACKETS_MAX = 1 << 16
BUFFER_BYTES = 1 << 25
MESSAGE_BYTES_MAX = 1 << 12
BATCH_MESSAGES_MAX = 256
COPIED_BYTES = 64  # the longest IPv4 header, and the ports
IPV6_HEADER_BYTES = 40

# From linux/netlink.h, inet_diag.h, and netfilter's nfnetlink.h, nfnetlink_queue.h and nf_tables.h.
MESSAGE_HEADER = struct.Struct("=IHHII")
ATTRIBUTE_HEADER = struct.Struct("=HH")
NETLINK_SOCK_DIAG = 4
NETLINK_NETFILTER = 12
NLM_F_REQUEST = 1
NLM_F_ACK = 4
NLM_F_CREATE = 0x400
SO_RCVBUFFORCE = 33
SOCK_DIAG_BY_FAMILY = 20
DIAG_INODE_OFFSET = 68
NFGEN_HEADER = struct.Struct("!BxH")
NFNL_MSG_BATCH_BEGIN = 16
NFNL_MSG_BATCH_END = 17
NFNL_SUBSYS_NFTABLES = 10
NFT_MSG_NEWRULE = 0xA06
NFPROTO_INET = 1
NFQNL_MSG_VERDICT = 0x301
NFQNL_MSG_CONFIG = 0x302
NFQNL_CFG_CMD_BIND = 1
NFQNL_COPY_PACKET = 2
NFQA_CFG_F_GSO = 4
NFQA_PACKET_HDR = 1
NFQA_PAYLOAD = 10
NF_DROP = 0
NF_ACCEPT = 1


class Packet(NamedTuple):
    """A queued TCP packet. `ports` are the first four bytes of its TCP header."""

    id: bytes
    ip_version: int
    source: bytes
    destination: bytes
    ports: bytes

    @classmethod
    def parse(cls, attributes: dict[int, bytes]) -> Packet:
        """Read a queue's message."""
        number, packet = attributes[NFQA_PACKET_HDR][:4], attributes[NFQA_PAYLOAD]
        if packet[0] >> 4 == 4:
            return cls(number, 4, packet[12:16], packet[16:20], packet[4 * (packet[0] & 0xF) :][:4])
        return cls(number, 6, packet[8:24], packet[24:40], packet[IPV6_HEADER_BYTES:][:4])

    def find_sender(self) -> int:
        """Return the inode of the local socket that sent the packet, or 0 if that has been closed."""
        any_state = any_cookie = -1
        family = socket.AF_INET if self.ip_version == 4 else socket.AF_INET6
        fields = self.ports, self.source, self.destination, 0, any_cookie
        query = struct.pack("=BBxxi4s16s16sIq", family, socket.IPPROTO_TCP, any_state, *fields)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_SOCK_DIAG) as diagnostics:
            kind, reply = _request(diagnostics, _message(SOCK_DIAG_BY_FAMILY, 0, query))
        return struct.unpack_from("=I", reply, DIAG_INODE_OFFSET)[0] if kind == SOCK_DIAG_BY_FAMILY else 0


class PacketQueue:
    """An NFQUEUE: the kernel holds each packet until this process decides. After this process's end, packets pass."""

    def __init__(self) -> None:
        """Bind a free queue. Raises ClusterError if the kernel has none."""
        self.socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        with suppress(PermissionError):  # in a user namespace
            self.socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
        unsegmented = struct.pack("!I", NFQA_CFG_F_GSO)
        settings = _attributes(  # the command, what to copy, the length, and the flags' mask and values
            struct.pack("Bxxx", NFQNL_CFG_CMD_BIND),
            struct.pack("!IB", COPIED_BYTES, NFQNL_COPY_PACKET),
            struct.pack("!I", QUEUED_PACKETS_MAX),
            unsegmented,
            unsegmented,
        )
        for number in QUEUE_NUMBERS:
            self._number = number
            request = _message(NFQNL_MSG_CONFIG, NLM_F_ACK, NFGEN_HEADER.pack(0, number) + settings)
            if not _errno(_request(self.socket, request)):
                return
        raise ClusterError("no packet queue is available; load the kernel module nfnetlink_queue")

    def attach(self, table: str, chain: str) -> None:
        """Queue the packets that reach a chain. Raises ClusterError if the kernel cannot."""
        with suppress(ClusterError):
            run_nft(f"add rule inet {table} {chain} queue num {self._number} bypass\n")
            return
        # Some kernels have only iptables' target, for which nft has no syntax. In revision 3, it has the bypass flag.
        target = _attributes(b"NFQUEUE\0", struct.pack("!I", 3), struct.pack("=HHHxx", self._number, 1, 1))
        rule = _attributes(
            f"{table}\0".encode(), f"{chain}\0".encode(), None, _attributes(_attributes(b"target\0", target))
        )
        batch = NFGEN_HEADER.pack(0, NFNL_SUBSYS_NFTABLES)
        request = (
            _message(NFNL_MSG_BATCH_BEGIN, 0, batch)
            + _message(NFT_MSG_NEWRULE, NLM_F_ACK | NLM_F_CREATE, NFGEN_HEADER.pack(NFPROTO_INET, 0) + rule)
            + _message(NFNL_MSG_BATCH_END, 0, batch)
        )
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as link:
            if errno := _errno(_request(link, request)):
                raise ClusterError(f"cannot queue packets ({os.strerror(errno)}); load the kernel module nft_queue")

    def receive(self) -> list[Packet]:
        """Return the packets that have arrived. If too many have, the kernel drops some, and TCP repeats them."""
        packets = []
        with suppress(OSError):
            for _ in range(BATCH_MESSAGES_MAX):
                for _, body in _split(self.socket.recv(MESSAGE_BYTES_MAX, socket.MSG_DONTWAIT), MESSAGE_HEADER):
                    attributes = dict(_split(body[NFGEN_HEADER.size :], ATTRIBUTE_HEADER))
                    if NFQA_PAYLOAD in attributes:
                        packets.append(Packet.parse(attributes))
        return packets

    def release(self, packet: Packet, verdict: int = NF_ACCEPT) -> None:
        """Let a packet continue to the remaining rules, or drop it."""
        decision = _attributes(None, struct.pack("!I", verdict) + packet.id)
        self.socket.send(_message(NFQNL_MSG_VERDICT, 0, NFGEN_HEADER.pack(0, self._number) + decision))

    def delay_packets(self, delay_s: float, stop: socket.socket) -> None:
        """Release each packet after `delay_s`. Once `stop` is readable, release all of them and return."""
        held = collections.deque[tuple[float, Packet]]()
        is_stopped = False
        while not is_stopped:
            timeout_s = max(0.0, held[0][0] - time.monotonic()) if held else None
            is_stopped = stop in select.select([self.socket, stop], [], [], timeout_s)[0]
            due_at = time.monotonic() + delay_s
            held.extend((due_at, packet) for packet in self.receive())
            while held and (is_stopped or held[0][0] <= time.monotonic()):
                self.release(held.popleft()[1])


def _message(kind: int, flags: int, body: bytes) -> bytes:
    return MESSAGE_HEADER.pack(MESSAGE_HEADER.size + len(body), kind, NLM_F_REQUEST | flags, 0, 0) + body


def _attributes(*values: bytes | None) -> bytes:
    """Encode the attributes of the types 1, 2 and so on. None leaves a type out."""
    return b"".join(
        ATTRIBUTE_HEADER.pack(ATTRIBUTE_HEADER.size + len(value), kind) + value + bytes(-len(value) % 4)
        for kind, value in enumerate(values, start=1)
        if value is not None
    )


def _request(link: socket.socket, message: bytes) -> tuple[int, bytes]:
    """Send a netlink request, and return the type and the body of the reply."""
    link.send(message)
    return next(_split(link.recv(MESSAGE_BYTES_MAX), MESSAGE_HEADER))


def _errno(acknowledgement: tuple[int, bytes]) -> int:
    return -int(struct.unpack_from("=i", acknowledgement[1])[0])


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the body of each netlink message or attribute."""
    while data:
        size, kind, *_ = header.unpack_from(data)
        yield kind, data[header.size : size]
        data = data[size + -size % 4 :]
