"""Helpers that send incomplete HTTP requests and WebSocket messages, and return the open connection."""

import asyncio
import base64
import struct

MIB = 1 << 20
SENT_BYTES = 3 * MIB
BINARY = 2
TEXT = 1
CONTINUED = 0
LAST = 0x80
MASKED = 0x80


def frame(opcode, length, payload, mask=MASKED):
    key = bytes(4) if mask else b""
    return bytes([opcode, mask | 127]) + struct.pack(">Q", length) + key + payload


async def open_websocket(port, path="/", protocol=""):
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    wanted = f"Sec-WebSocket-Protocol: {protocol}\r\n" if protocol else ""
    key = base64.b64encode(bytes(16)).decode()
    writer.write(
        f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n{wanted}"
        f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {key}\r\n\r\n".encode()
    )
    try:
        assert b" 101 " in await reader.readuntil(b"\r\n\r\n")
    except BaseException:
        writer.transport.abort()
        raise
    return writer


async def send_partial_message(port, **at):
    writer = await open_websocket(port, **at)
    for part in range(SENT_BYTES // MIB):
        writer.write(frame(CONTINUED if part else BINARY, MIB, bytes(MIB)))
    return writer


async def send_partial_frame(port, **at):
    writer = await open_websocket(port, **at)
    writer.write(frame(BINARY | LAST, SENT_BYTES + 1, bytes(SENT_BYTES)))
    return writer


async def send_post(port, body, length=0, headers=""):
    _, writer = await asyncio.open_connection("127.0.0.1", port, limit=1024)
    length = length or len(body)
    writer.write(f"POST / HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}Content-Length: {length}\r\n\r\n".encode() + body)
    return writer
