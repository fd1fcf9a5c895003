"""The names of all spans and attributes. They follow the OpenTelemetry semantic conventions where those exist."""

# Attributes
GROUP = "service.instance.id"
NAMESPACE = "service.namespace"
TX_HASH = "tx.hash"
PAYLOAD_ID = "payload.id"
BLOCK_NUMBER = "block.number"
BLOCK_HASH = "block.hash"
FLASHBLOCK_INDEX = "flashblock.index"
EPOCH = "epoch"
OUTCOME = "outcome"
TRANSACTIONS = "transactions"
VERDICT = "verdict"
COMMITTED = "committed"

STAGE = "stage"
"""The stage of a span, for spans whose name also includes an instance or an index."""
RUN = "flashblocks.run"
HOST = "host.name"
JAEGER_HOST = "ip"
"""Jaeger identifies a span's clock by this attribute, whatever its value.

Without it, Jaeger assumes skew everywhere.
"""

CAUSE = "failover.cause"
PREVIOUS_LEADER = "failover.from"
NEW_LEADER = "failover.to"
SUBSCRIBERS = "subscribers"

ERROR_TYPE = "error.type"
OTHER_ERROR = "_OTHER"  # the semantic conventions' value for an unclassified error
RPC_SYSTEM = "rpc.system.name"
RPC_METHOD = "rpc.method"
RPC_STATUS = "rpc.response.status_code"
JSONRPC_VERSION = "jsonrpc.protocol.version"
MESSAGING_SYSTEM = "messaging.system"
MESSAGING_DESTINATION = "messaging.destination.name"
MESSAGING_OPERATION = "messaging.operation.name"
MESSAGING_OPERATION_TYPE = "messaging.operation.type"

# Spans of a block trace, in the order of a flashblock's stages
BLOCK = "block"
FORKCHOICE_UPDATED = "engine_forkchoiceUpdated"
FLASHBLOCK = "flashblock"
BUILD = "flashblock build"
VALIDATE = "flashblock judge"
APPLY = "flashblock apply"
COMMIT = "flashblock commit"
PUBLISH = "flashblock publish"
FAN_OUT = "flashblock fan-out"
PENDING = "flashblock pending"
GET_PAYLOAD = "engine_getPayload"
NEW_PAYLOAD = "engine_newPayload"
COMMIT_PAYLOAD = "conductor_commitUnsafePayload"
SEAL = "block seal"
IMPORT = "block import"

# Spans of a transaction trace
SEND = "eth_sendRawTransaction"
ADMIT = "transaction admit"
POOL = "transaction pool"
INCLUDE = "transaction include"
TRANSACTION_LOST = "transaction not seen again"
PRECONFIRM = "transaction preconfirm"

# Spans of a failover trace
FAILOVER = "failover"
DETECT = "failover detect"
LEADERSHIP_TRANSFER = "failover hand-over"
ELECT = "failover elect"
CLAIM = "failover claim"
CATCH_UP = "failover catch-up"
RESUME = "failover resume"
FIRST_FLASHBLOCK = "failover first flashblock"
