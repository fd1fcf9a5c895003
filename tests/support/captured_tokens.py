"""Finds the tokens in a capture of a test's own traffic, and tries each of them at that test's servers."""

import http.client
import itertools
import json
import re
from collections.abc import Buffer, Sequence
from contextlib import closing
from typing import NamedTuple

from flashblocks.actors.links.jsonrpc.operator_methods import FOR_OPERATORS

TOKEN = re.compile(rb"Bearer [\w.-]+")
ONE_TIME_TOKEN = re.compile(r"Bearer once\.[\w.]+")
REQUEST_HEAD = re.compile(rb"(GET|POST) (/[!-~]*) HTTP/1\.1\r\n((?:[\w-]+: [ -~]*\r\n)+)\r\n")
REFUSALS = (401, 403, 428)
RESPONSE_S_MAX = 60.0
REMOTE = {"X-Forwarded-For": "192.0.2.1"}  # a local program would need no token
OPERATOR_CALLS = json.dumps(
    [
        {"jsonrpc": "2.0", "id": 1, "method": "flashblocks_story", "params": []},
        {"jsonrpc": "2.0", "id": 2, "method": "admin_dropTransaction", "params": ["0x" + "00" * 32]},
    ]
).encode()
"""Every port with operator methods has one of these, and they change nothing."""


class Request(NamedTuple):
    verb: str
    path: str
    headers: dict[str, str]
    body: bytes

    @property
    def token(self) -> str:
        return self.headers.get("Authorization", "")


def find_tokens(capture: Buffer) -> set[str]:
    """Return every token, also from a request that several packets share."""
    return {token.decode() for token in TOKEN.findall(capture)}


def find_plain_tokens(capture: Buffer) -> set[str]:
    """Return the tokens that are not one-time tokens. They could be used when they were sent, if not any more."""
    return {token for token in find_tokens(capture) if not ONE_TIME_TOKEN.fullmatch(token)}


def find_requests(capture: Buffer) -> list[Request]:
    """Return the HTTP requests whose heads are in one packet. A body is garbled if several packets share it."""
    requests = []
    with memoryview(capture) as view:
        for head in REQUEST_HEAD.finditer(capture):
            headers = dict(line.split(": ", 1) for line in head[3].decode().splitlines())
            body = bytes(view[head.end() : head.end() + int(headers.pop("Content-Length", 0))])
            requests.append(Request(head[1].decode(), head[2].decode(), headers, body))
    return requests


def try_tokens(tokens: set[str], requests: Sequence[Request], operator_ports: Sequence[str]) -> list[str]:
    """Return what the tokens were accepted for. Raises OSError if a server does not respond.

    Each token is tried with its own request, and with operator calls at its own port and at one of `operator_ports`
    ("host:port") in turn.
    """
    assert tokens, "the capture has no token, so it proves nothing"
    by_token = {request.token: request for request in requests}
    accepted = []
    for token, other_port in zip(sorted(tokens), itertools.cycle(operator_ports), strict=False):
        ports = {other_port}
        if request := by_token.get(token):
            port = request.headers["Host"]
            ports.add(port)
            status, body = _send(port, request)
            if status not in REFUSALS and FOR_OPERATORS.encode() not in body:
                accepted.append(
                    f"the same request again at {port}: {request.verb} {request.path} {request.body[:80]!r}"
                )
        for port in sorted(ports & set(operator_ports)):
            calls = Request("POST", "/", {"Content-Type": "application/json", "Authorization": token}, OPERATOR_CALLS)
            if b'"result"' in _send(port, calls)[1]:
                accepted.append(f"an operator call at {port}")
    return accepted


def _send(port: str, request: Request) -> tuple[int, bytes]:
    with closing(http.client.HTTPConnection(port, timeout=RESPONSE_S_MAX)) as connection:
        connection.request(request.verb, request.path, request.body or None, request.headers | REMOTE)
        response = connection.getresponse()
        return response.status, response.read()
