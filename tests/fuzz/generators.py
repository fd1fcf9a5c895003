"""Generators of malformed input from a seeded `Random`: JSON values, headers, requests and corrupted bytes."""

import copy
from collections.abc import Sequence
from random import Random
from typing import Any

import msgpack
import orjson

REPEATED_BYTES_MAX = 40 * 2**20
"""Above every port's limit. Encoding much more would block the event loop, in which a client times the stream."""
DEEPLY_NESTED = {  # nesting up to the depth that the server's parser accepts
    f"nest {depth} {number}": opening * depth + b"1" + closing * depth
    for depth in (100, 300, 1_000)
    for number, (opening, closing) in enumerate(((b"[", b"]"), (b'{"blockNumber":', b"}"), (b'{"a":', b"}")))
}

_ADDRESS = "0xf39fd6e51aad88f6f4ce6ab8827279cfffb92266"
_HASH = "0x" + "ab" * 32

EDGE_CASE_VALUES: tuple[Any, ...] = (
    *(None, True, False, 0, 1, -1, 2**53, 2**63, 2**64 - 1, -(2**63), 0.5, 1e308, -0.0),
    *("", " ", "0x", "0x0", "0x00", "0x-1", "0x+1", "0x 1", "0X1", "0x1_0", "0xg", "0x٣", "٣", "-1", "null"),
    *("latest", "pending", "earliest", "safe", "finalized", "newHeads", "logs", "newFlashblocks", "pendingLogs"),
    *("9" * 5_000, "uint99999999999", "9" * 400 + "s"),
    *("0x" + "f" * digits for digits in (1, 15, 16, 17, 63, 64, 65, 66, 5_000)),
    *("0x" + "00" * count for count in (8, 20, 32, 256, 5_000)),
    *(_ADDRESS, _HASH, "\0", "\x7f\u2028", "🦀" * 50, "a" * 10_000, "../../etc/passwd", "127.0.0.1:99999", "[::1"),
    *([], {}, [[]], [None], [{}], {"": None}, {"0x": {}}, [0] * 1_000),
)

_PAYLOAD = {
    "parentHash": _HASH,
    "feeRecipient": _ADDRESS,
    "stateRoot": _HASH,
    "receiptsRoot": _HASH,
    "logsBloom": "0x" + "00" * 256,
    "prevRandao": _HASH,
    "blockNumber": "0x1",
    "gasLimit": "0x1c9c380",
    "gasUsed": "0x0",
    "timestamp": "0x7fffffff",
    "extraData": "0x01000000fa000000060000000000000000",
    "baseFeePerGas": "0x7",
    "blockHash": _HASH,
    "transactions": ["0x7ef8", "0x02c0"],
    "withdrawals": [],
    "blobGasUsed": "0x0",
    "excessBlobGas": "0x0",
    "withdrawalsRoot": _HASH,
}
_CALL = {
    "from": _ADDRESS,
    "to": _ADDRESS,
    "gas": "0x5208",
    "value": "0x1",
    "input": "0x600035",
    "nonce": "0x0",
    "maxFeePerGas": "0x1",
    "maxPriorityFeePerGas": "0x1",
    "accessList": [{"address": _ADDRESS, "storageKeys": [_HASH]}],
    "authorizationList": [
        {"chainId": "0x0", "address": _ADDRESS, "nonce": "0x0", "yParity": "0x1", "r": "0x1", "s": "0x1"}
    ],
}
_BLOCK = {"number": "0xfff", "time": "0xffffffffff", "gasLimit": "0xffff", "baseFeePerGas": "0x1", "prevRandao": _HASH}
_ACCOUNTS = {_ADDRESS: {"balance": "0x1", "nonce": "0x1", "code": "0x5b5f56", "stateDiff": {_HASH: _HASH}}}

_ENVELOPE = {"parentBeaconBlockRoot": _HASH, "executionPayload": _PAYLOAD}
_FORKCHOICE = {"headBlockHash": _HASH, "safeBlockHash": _HASH, "finalizedBlockHash": _HASH}
_ATTRIBUTES = {
    "timestamp": "0x7fffffff",
    "prevRandao": _HASH,
    "suggestedFeeRecipient": _ADDRESS,
    "parentBeaconBlockRoot": _HASH,
    "withdrawals": [],
    "transactions": ["0x7ef8"],
    "noTxPool": False,
    "gasLimit": "0x1c9c380",
    "eip1559Params": "0x0000000000000000",
    "minBaseFee": 0,
}
_FILTER = {"fromBlock": "earliest", "toBlock": "pending", "address": [_ADDRESS], "topics": [None, [_HASH], _HASH]}
_BUNDLE = {"txs": ["0x02f8"], "revertingTxHashes": [_HASH], "minBlockNumber": "0x1", "maxBlockNumber": "0x5"}
_DEPOSIT = {"from": _ADDRESS, "to": _ADDRESS, "mint": "0x1", "value": "0x1", "gas": "0x5208", "data": "0x"}
_TYPED = {
    "types": {"One": [{"name": "it", "type": "uint8[]"}, {"name": "other", "type": "One"}]},
    "primaryType": "One",
    "domain": {"name": "x", "chainId": 901},
    "message": {"it": [1]},
}
_SIMULATION = {
    "blockStateCalls": [{"calls": [_CALL], "blockOverrides": _BLOCK, "stateOverrides": _ACCOUNTS}],
    "validation": True,
    "traceTransfers": True,
}

VALID_PARAMS: dict[str, list[Any]] = {
    "engine_forkchoiceUpdatedV3": [_FORKCHOICE, _ATTRIBUTES],
    "engine_newPayloadV3": [_PAYLOAD, [], _HASH],
    "engine_newPayloadV4": [_PAYLOAD, [], _HASH, []],
    "engine_getPayloadV4": ["0x0400000000000000"],
    "conductor_commitUnsafePayload": [_ENVELOPE],
    "conductor_addServerAsVoter": ["x", "127.0.0.1:1", 0],
    "admin_postUnsafePayload": [_ENVELOPE],
    "eth_call": [_CALL, {"blockHash": _HASH}, _ACCOUNTS, _BLOCK],
    "eth_estimateGas": [_CALL, "latest", _ACCOUNTS, _BLOCK],
    "eth_createAccessList": [_CALL, "latest", _ACCOUNTS],
    "eth_simulateV1": [_SIMULATION, "latest"],
    "eth_fillTransaction": [_CALL],
    "eth_signTransaction": [_CALL],
    "eth_sendTransaction": [_CALL],
    "eth_signTypedData_v4": [_ADDRESS, _TYPED],
    "debug_traceCall": [_CALL, "latest", {"tracer": "callTracer", "tracerConfig": {"withLog": True}, "timeout": "1s"}],
    "anvil_setBalance": [_ADDRESS, "1"],
    "anvil_setNonce": [_ADDRESS, "0x0"],
    "eth_getProof": [_ADDRESS, [_HASH, "0x0"], "latest"],
    "eth_getStorageAt": [_ADDRESS, "0x0", "latest"],
    "eth_getBalance": [_ADDRESS, {"blockNumber": "0x1"}],
    "eth_feeHistory": ["0x5", "latest", [1, 50.5]],
    "eth_getLogs": [_FILTER],
    "eth_newFilter": [_FILTER],
    "eth_subscribe": ["logs", _FILTER],
    "eth_sendBundle": [_BUNDLE],
    "eth_sendRawTransactionSync": ["0x02f8", 1],
    "flashblocks_injectDeposit": [_DEPOSIT],
    "flashblocks_placeDeposit": [{**_DEPOSIT, "l1BlockNumber": "0xffffff", "id": "0x" + "ab" * 16}],
}
"""Well-formed parameters by method, which the fuzzer mutates in a place or two."""

OBJECTS = tuple(part for parts in VALID_PARAMS.values() for part in parts if isinstance(part, dict))


def encode_json(value: Any, known_hash: str = _HASH) -> bytes:
    """Encode `value` as JSON, substituting the deeply nested values, which parsers accept but encoders cannot write.

    `known_hash`, the hash of an existing block, replaces the placeholder hash.
    """
    text = orjson.dumps(value).replace(_HASH.encode(), known_hash.encode())
    for name, nest in DEEPLY_NESTED.items():
        text = text.replace(b'"%s"' % name.encode(), nest)
    return text


def random_value(random: Random) -> Any:
    """Return a random JSON value: an edge case, or a method's parameter object with a few mutations."""
    kind = random.random()
    if kind < 0.45:
        return copy.deepcopy(random.choice(EDGE_CASE_VALUES))
    if kind < 0.48:
        return random.choice(tuple(DEEPLY_NESTED))
    found = copy.deepcopy(random.choice(OBJECTS))
    for _ in range(random.choice((0, 1, 1, 2, 5))):
        found = _mutate(random, found)
    return found


def mutated_params(random: Random, method: str) -> list[Any]:
    """Return the `VALID_PARAMS` of `method` with a few mutations."""
    found = copy.deepcopy(VALID_PARAMS[method])
    for _ in range(random.choice((1, 1, 2, 4))):
        place = random.randrange(len(found))
        found[place] = _mutate(random, found[place])
    return found


def _mutate(random: Random, found: Any) -> Any:
    """Replace, remove or repeat one element of a JSON value."""
    if not isinstance(found, dict | list) or not found or random.random() < 0.1:
        return copy.deepcopy(random.choice(EDGE_CASE_VALUES))
    place = random.choice(list(found)) if isinstance(found, dict) else random.randrange(len(found))
    if isinstance(found[place], dict | list) and random.random() < 0.8:
        found[place] = _mutate(random, found[place])
    elif random.random() < 0.15:
        del found[place]
    elif isinstance(found, list) and random.random() < 0.1:
        found *= min(300, 1 + REPEATED_BYTES_MAX // len(encode_json(found)))
    else:
        found[place] = copy.deepcopy(random.choice((*EDGE_CASE_VALUES, *DEEPLY_NESTED)))
    return found


def corrupt_bytes(random: Random, raw: bytes) -> bytes:
    """Truncate, extend, duplicate or flip bits in `raw`."""
    kind = random.randrange(5)
    at = random.randrange(len(raw) + 1)
    if kind == 0:
        return raw[:at]
    if kind == 1:
        return raw[:at] + random.randbytes(random.choice((1, 4, 100))) + raw[at:]
    if kind == 2:
        return raw + raw
    flipped = bytearray(raw)
    for _ in range(random.choice((1, 3, 10))):
        if flipped:
            flipped[random.randrange(len(flipped))] ^= 1 << random.randrange(8)
    return bytes(flipped)


def malformed_msgpack(random: Random) -> bytes:
    """Return hostile MessagePack: deep nesting, invalid UTF-8, huge lengths or unexpected types."""
    return random.choice(
        (
            b"\x91" * 5_000,
            b"\x81\xa1a" + b"\x91" * 5_000,
            b"\x81\xa4type" + b"\x91" * 5_000,
            b"\x81\xa1\xff\x01",
            b"\x81\xa1a\xa1\xff",
            b"\x91\x93\x01\xc4\x01\x00" + b"\x91" * 5_000,
            b"\x91\x95\x01\xc4\x01\x00\xc4\x00\xa1\xff\xc2",
            b"\xdd\xff\xff\xff\xff",
            b"\xdf\xff\xff\xff\xff",
            b"\xc6\xff\xff\xff\xff",
            b"\x81\xa1a\xd6\xff\xff\xff\xff\xff",
            b"\xc1",
            b"",
            msgpack.packb([value_ for value_ in (1, -1, 2**63, 0.5, None, "x", b"x")]),
            msgpack.packb({"a": 1}),
            random.randbytes(random.choice((1, 40, 5_000))),
        )
    )


def malformed_body(random: Random, calls: Sequence[dict[str, Any]]) -> bytes:
    """Return a request body that is invalid or barely valid JSON-RPC."""
    valid = encode_json(calls[0])
    return random.choice(
        (
            b"",
            b"[" * 100_000,
            b'{"a":' * 100_000,
            b"[" + b",".join([b"1"] * 900) + b"]",
            b"[" + b",".join([b"[]"] * 5_000) + b"]",
            b'{"jsonrpc":"2.0","method":"' + b"m" * 1_000_000 + b'","params":[],"id":"' + b"i" * 1_000_000 + b'"}',
            b'{"jsonrpc":"2.0","method":"eth_chainId","params":[],"id":' + b"9" * 5_000 + b"}",
            b'{"jsonrpc":"2.0","method":"eth_chainId","params":{"a":1},"id":{}}',
            b'{"jsonrpc":"2.0","method":"eth_chainId","id":1e400}',
            b'{"jsonrpc":"2.0","method":["eth_chainId"],"id":true}',
            b'{"method":"eth_chainId","method":"eth_call","id":1,"id":[]}',
            b'"\\ud800"',
            b"\xef\xbb\xbf" + valid,
            b"\xff\xfe" + valid,
            corrupt_bytes(random, valid),
            random.randbytes(1_000),
        )
    )


HEADERS: tuple[bytes, ...] = (
    *(b"Accept: a\r\nAccept: b", b"Accept: application/openmetrics-text; version=x; escaping=y; q=z", b"Accept: \xff"),
    *(
        b"Authorization: Bearer \xff\xfe.a.b",
        b"Authorization: Bearer a.b.c\r\nAuthorization: Bearer d",
        b"Authorization: ",
    ),
    *(b"Host: [", b"Host: a,b", b"Host: \xff", b"Host: 127.0.0.1\r\nHost: evil", b"Host: a:b:c", b"Host: 127.0.0.1:x"),
    *(b"Origin: \xff\xfe", b"Origin: null", b"Origin: http://[", b"Origin: a\r\nOrigin: b"),
    *(b"X-Forwarded-For: \xff, ,,", b"X-Forwarded-For: a\r\nX-Forwarded-For: b", b"X-Forwarded-For: " + b"9" * 7_000),
    *(b"traceparent: 00-zz-zz-00", b"traceparent: \xff", b"traceparent: 00-" + b"f" * 32 + b"-" + b"0" * 16 + b"-01"),
    *(b"Content-Length: -1", b"Content-Length: 99999999999", b"Content-Length: 2\r\nContent-Length: 3"),
    *(b"Transfer-Encoding: chunked", b"Transfer-Encoding: chunked\r\nContent-Length: 5", b"Transfer-Encoding: x"),
    *(b"Content-Encoding: gzip", b"Content-Encoding: br", b"Content-Encoding: deflate", b"Content-Type: \xff"),
    *(b"Content-Type: application/json; charset=nonsense", b"Expect: 100-continue", b"Expect: x", b"Cookie: a=\xff;;="),
    *(b"Upgrade: websocket", b"Sec-WebSocket-Key: x\r\nSec-WebSocket-Key: y", b"Sec-WebSocket-Version: 99"),
    *(b"Sec-WebSocket-Protocol: \xff", b"Sec-WebSocket-Protocol: flashblocks.frame.v4\r\nSec-WebSocket-Protocol: a"),
    *(b"Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits=99", b"Sec-WebSocket-Extensions: ;;=,"),
    *(
        b": empty",
        b"no colon",
        b" folded: 1",
        b"a" * 9_000 + b": 1",
        b"X: " + b"a" * 70_000,
        b"Connection: close, upgrade",
    ),
    b"\r\n".join(b"X-%d: 1" % number for number in range(300)),
)

TARGETS: tuple[bytes, ...] = (
    *(
        b"/ws?from=1.2.3",
        b"/ws?from=99999999999999999999",
        b"/ws?from=%ff",
        b"/ws?\xff",
        b"/ws?from=1&from=2",
        b"/ws?a=" + b"a" * 8_000,
    ),
    *(
        b"/ws?addresses=0x",
        b"/ws?addresses=" + b",".join([b"0x" + b"11" * 20] * 150),
        b"/ws?format=\x01",
        b"/ws//",
        b"//[/ws",
    ),
    *(
        b"http://[/ws",
        b"*",
        b"ws",
        b"/%zz",
        b"/ws/%00",
        b"/" + b"a" * 9_000,
        b"/ws/\xc3\x28",
        b"/ws;a=b#c",
        b"",
        b"/../..",
    ),
)


def malformed_request(random: Random, paths: Sequence[str]) -> bytes:
    """Return an HTTP request with a defect in its request line, headers or body."""
    verb = random.choice(
        (b"GET", b"GET", b"GET", b"POST", b"POST", b"OPTIONS", b"HEAD", b"PUT", b"\x16\x03\x01", b"get")
    )
    target = random.choice(TARGETS) if random.random() < 0.3 else random.choice(paths).encode()
    version = random.choice((b"HTTP/1.1", b"HTTP/1.1", b"HTTP/1.1", b"HTTP/1.0", b"HTTP/2.0", b"HTTP/9", b""))
    headers = [b"Host: 127.0.0.1", *random.sample(HEADERS, random.choice((0, 1, 1, 2, 4)))]
    if random.random() < 0.4:
        headers += [
            *(b"Connection: Upgrade", b"Upgrade: websocket"),
            *(b"Sec-WebSocket-Version: 13", b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="),
        ]
    content = b""
    if verb in (b"POST", b"PUT"):
        content = random.choice(
            (b"{}", b"[]", b"5\r\nhello\r\n0\r\n\r\n", b"ffffffffffffffffff\r\nx", random.randbytes(20))
        )
        headers.append(b"Content-Length: %d" % (len(content) + random.choice((0, 0, 0, 5, -1))))
    raw = b" ".join((verb, target, version)) + b"\r\n" + b"\r\n".join(headers) + b"\r\n\r\n" + content
    return raw if random.random() < 0.8 else corrupt_bytes(random, raw)
