"""The post-exec transaction (type 0x7d, Lagoon): a block's last transaction, which lists sequencer gas refunds.

It is neither signed nor executed. Each refund is applied within the transaction that it names, before the next one
runs, so an importer must decode the post-exec transaction first (specs, lagoon/post-exec.md and sdm.md).
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from flashblocks.execution.errors import InvalidEncoding, InvalidTransaction
from flashblocks.execution.primitives.rlp import RlpItem, decode_list
from flashblocks.wire.engine import POST_EXEC_PREFIX

POST_EXEC_TYPE = POST_EXEC_PREFIX[0]
POST_EXEC_VERSION = 1


class PostExec(NamedTuple):
    """A decoded post-exec transaction: the block number, and the refunded gas by transaction index."""

    number: int
    refunds: Mapping[int, int]


def decode_post_exec(raw: bytes) -> PostExec:
    """Decode a post-exec transaction. Raises InvalidTransaction if it would be invalid in every block."""
    try:
        version, number, entries = decode_list(raw[1:])
        if not isinstance(entries, list):
            raise InvalidEncoding("expected a list of refunds")
        pairs = [_decode_refund(entry) for entry in entries]
        found = PostExec(_uint(number), dict(pairs))
        if _uint(version) != POST_EXEC_VERSION:
            raise InvalidTransaction("post-exec transaction: unknown version")
    except (InvalidEncoding, ValueError) as error:
        raise InvalidTransaction(f"post-exec transaction: {error}") from None
    indices = [index for index, _ in pairs]
    if not pairs or indices != sorted(found.refunds) or 0 in found.refunds.values():
        raise InvalidTransaction("post-exec transaction: expected one or more non-zero refunds, sorted by index")
    return found


def block_refunds(transactions: Sequence[bytes]) -> Mapping[int, int]:
    """Return a complete block's gas refunds by transaction index. Raises InvalidTransaction."""
    if not transactions or transactions[-1][:1] != bytes((POST_EXEC_TYPE,)):
        return {}
    return decode_post_exec(transactions[-1]).refunds


def _decode_refund(entry: RlpItem) -> tuple[int, int]:
    if not isinstance(entry, list) or len(entry) != 2:
        raise InvalidEncoding("expected a refund as [index, gas]")
    return _uint(entry[0]), _uint(entry[1])


def _uint(item: RlpItem) -> int:
    if not isinstance(item, bytes) or len(item) > 8 or item[:1] == b"\0":
        raise InvalidEncoding("expected a canonical 64-bit integer")
    return int.from_bytes(item, "big")
