"""Flashblocks as a later release may send them."""

import msgpack
import msgspec

from flashblocks.wire.flashblock import body_digest


def with_additions(body):
    """Return *body* with a field appended to every array that may gain one."""
    fields = msgpack.unpackb(body)
    _, _, _, base, diff, metadata = fields
    diff += [None] * (9 - len(diff))
    receipts = [receipt for _, receipt in metadata[2]]
    for each in (fields, base or [], diff, metadata, *receipts, *(log for receipt in receipts for log in receipt[3])):
        each.append({"added": [1]})
    return msgpack.packb(fields)


def frame_with_additions(frame):
    body = with_additions(frame.body)
    return msgspec.structs.replace(frame, body=body, digest=body_digest(body))
