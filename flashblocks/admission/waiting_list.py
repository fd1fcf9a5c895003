"""The result of `ingress_waitingTransactions`: a cursor for the next call, and a row for each transaction."""

from collections.abc import Iterable
from typing import Any

import msgspec

from flashblocks.admission.backlog import Candidate, Size
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int


def encode_waiting(cursor: float, candidates: Iterable[Candidate]) -> list[Any]:
    """Return the result. Sizes and times are left out, because they do not help to recognise a replacement."""
    rows = [
        [data(each.hash), data(each.sender), *map(quantity, (each.nonce, each.tip_cap, each.fee_cap)), each.client]
        for each in candidates
    ]
    return [cursor, rows]


def decode_waiting(result: Any, now: float) -> tuple[float, list[Candidate]]:
    """Return the cursor and the transactions, as if they had arrived `now`. Raise WireError if it is malformed."""
    try:
        cursor, rows = msgspec.convert(result, tuple[float, list[tuple[str, str, str, str, str, str]]])
    except msgspec.ValidationError as error:
        raise WireError(f"waiting transactions: {error}") from None
    return cursor, [
        Candidate(to_bytes(tx_hash), to_bytes(sender), to_int(nonce), to_int(tip), to_int(cap), Size(0, 0), now, client)
        for tx_hash, sender, nonce, tip, cap, client in rows
    ]
