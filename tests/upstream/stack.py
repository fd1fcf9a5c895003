"""A stack as in docs/how-to/replace-op-conductor.md, made of test doubles or of the real programs.

A group has upstream's op-node, rollup-boost and execution client, our conductor, and op-rbuilder or our builder. Each
group has its own JWT secret, and conductors call each other from an address that is not local. The verifier has only an
op-node and a client, and gets its blocks by gossip. Users send nine transactions per second.
"""

import asyncio
import contextlib
import json
from functools import cache
from itertools import cycle, pairwise

import rlp
from msgspec import field
from msgspec.structs import replace

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.clients.receipts import summarize_receipt, with_receipts
from flashblocks.chaos.history import parse_sealed_block
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.chaos.simulation.upstream_op_node import OpNodeAddresses
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID, default_genesis, load_genesis
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.op_node.references import BlockId
from flashblocks.op_node.rollup import rollup_config_from_genesis
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import FlashblockFrame, RewindFrame
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.keccak import keccak256

VERIFIER = "verifier"
REMOTE_ADDRESS = "10.0.0.2"
"""The address from which calls of other hosts arrive."""
BLOCK_TIME_S = 2
L1_BLOCK_TIME_S = 3
WAIT_S_MAX = 90.0
RPC_ERRORS = (RpcRejected, RpcNoResponse)
*USERS, SPARE_ACCOUNT = TEST_ACCOUNTS


@cache
def transfer(account, nonce, data_bytes=0):
    fields = {"to": account.address, "max_fee_per_gas": 10**10, "max_priority_fee_per_gas": 10**6}
    fields |= {"data": bytes(data_bytes), "gas_limit": 21_000 + 10 * data_bytes}
    return data(sign_transaction(account.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=nonce, **fields))


def origin_of(l1_attributes):
    """Return the L1 origin that a block's first transaction names."""
    call_data = rlp.decode(l1_attributes[1:])[-1]
    return BlockId(int.from_bytes(call_data[28:36]), call_data[100:132])


class Options(UpstreamPrograms, frozen=True):
    groups: str = "abc"
    conductor: dict = field(default_factory=dict)
    """Settings that replace those of the how-to. None omits one."""
    has_builder_url: bool = False
    """Whether the conductors get `--builder-url` for our builder too."""
    has_own_rollup_boost: bool = False
    has_state_roots: bool = True
    rollup_boost_flags: tuple[str, ...] = ()
    """Further flags of the real rollup-boost."""
    block_time_s: int = BLOCK_TIME_S
    """With another than the default, `wait_until_steady` is of no use."""
    blocks_in_memory: int = 0
    """How many of its newest blocks op-reth always loses when it is killed. The doubles lose every block."""
    has_reth_peers: bool = True
    """Whether op-reth can download the blocks that it has lost. The doubles download only those that op-node missed."""
    has_batcher: bool = False
    """Whether op-batcher runs, L1 has deposits, and op-rbuilder adds a transaction of its own. Not for the doubles."""


class Stack:
    """Subclasses provide `address`, `start`, `kill`, and access to L1. A process is named like `a/op-node`.

    Their `serve` puts RPC methods of a test in the place of a process.
    """

    is_infinitely_fast = False
    """Whether work takes no time. Only then may a test assert in which block a transaction is, or who leads."""

    def __init__(self, platform, directory, options):
        self.platform = platform
        self.directory = directory
        self.options = replace(options, conductor=dict(options.conductor))
        self.groups = list(options.groups)
        self.now = platform.schedule_time
        self.flashblocks = {}
        """When each flashblock was first seen, by (epoch, number, index, transaction hashes)."""
        self.rewinds = {}  # by epoch
        self.receipts = {}
        """The published receipts by transaction hash, by (epoch, number, index, set of transaction hashes)."""
        self.users = USERS
        self.user_transactions = set()
        self._origins = {}  # by block number
        self._ends = {}  # how many transactions the block had after the latest flashblock with this (number, index)
        self._places = {}  # the promised position of each flashblock's first transaction, if it is known
        self.cleanup = contextlib.AsyncExitStack()
        self._clients = {}
        self._decoder = ExternalStreamDecoder()
        self.genesis_path = str(directory / "genesis.json")
        self.rollup_path = str(directory / "rollup.json")
        self.password_path = str(directory / "raft-password")

    def create_chain(self, timestamp, l1_genesis):
        karst_time = 0 if self.options.client == "op-reth" else None  # op-geth's last upgrade is Jovian
        genesis = default_genesis(timestamp=timestamp, jovian_time=0, karst_time=karst_time)
        genesis_hash = load_genesis(genesis)[1].hash
        self.config = rollup_config_from_genesis(genesis, genesis_hash, l1_genesis, self.options.block_time_s)
        (self.directory / "genesis.json").write_text(json.dumps(genesis))
        (self.directory / "rollup.json").write_text(json.dumps(self.config.to_json() | {"seq_window_size": 3600}))
        (self.directory / "raft-password").write_text(keccak256(b"raft").hex())
        for owner in (*self.groups, VERIFIER):
            (self.directory / f"jwt-{owner}.hex").write_text(keccak256(owner.encode()).hex())

    def secret_path(self, name):
        return str(self.directory / f"jwt-{name.partition('/')[0]}.hex")

    def remote_url(self, name):
        """Return the URL by which another host reaches a conductor."""
        return self.url(name)

    def url(self, name, port="rpc", scheme="http"):
        return f"{scheme}://{self.address(name, port)}"

    def port(self, name, port="rpc"):
        return int(self.address(name, port).rpartition(":")[2])

    @property
    def cadence(self):
        block_time_s = self.options.block_time_s
        is_default = block_time_s == BLOCK_TIME_S
        return {} if is_default else {"block_time_s": block_time_s, "flashblock_time_ms": 100 * block_time_s}

    def conductor_settings(self, group):
        name = f"{group}/conductor"
        boost = f"{group}/rollup-boost"
        watches_builder = self.options.has_builder_url or self.options.builder == "op-rbuilder"
        settings = {
            "name": group,
            "data_dir": str(self.directory / name),
            "genesis_path": self.rollup_path,
            "rpc_port": self.port(name),
            "ws_port": self.port(name, "ws"),
            "raft_port": self.port(name, "raft"),
            "raft_peers": {each: self.address(f"{each}/conductor", "raft") for each in self.groups},
            "raft_password_path": self.password_path,
            "jwt_secret_path": self.secret_path(name),
            "peer_urls": {each: self.remote_url(f"{each}/conductor") for each in self.groups},
            "peer_execution_urls": [self.url(f"{each}/client") for each in self.groups if each != group],
            "op_node_url": self.url(f"{group}/op-node"),
            "execution_url": self.url(boost),
            "rollup_boost_ws_url": self.url(boost, "ws", "ws"),
            "rollup_boost_debug_url": self.url(boost, "debug"),
            "builder_url": self.url(f"{group}/builder", "engine") if watches_builder else None,
            "operator_addresses": [REMOTE_ADDRESS] if self.options.has_batcher else None,
            "reorg_recovery_enabled": "true" if self.options.has_batcher else None,
            **self.cadence,
        }
        return {key: value for key, value in (settings | self.options.conductor).items() if value is not None}

    def builder_settings(self, group):
        name = f"{group}/builder"
        others = [each for each in self.groups if each != group]
        return {
            "name": group,
            "genesis_path": self.genesis_path,
            "jwt_secret_path": self.secret_path(name),
            "rpc_port": self.port(name),
            "engine_port": self.port(name, "engine"),
            "ws_port": self.port(name, "ws"),
            "peer_urls": [self.url(f"{group}/client"), *(self.url(f"{each}/builder") for each in others)],
            **self.cadence,
        }

    def rollup_boost_settings(self, group):
        name = f"{group}/rollup-boost"
        return {
            "name": group,
            "engine_port": self.port(name),
            "debug_port": self.port(name, "debug"),
            "ws_port": self.port(name, "ws"),
            "l2_url": self.url(f"{group}/client", "engine"),
            "builder_url": self.url(f"{group}/builder", "engine"),
            "builder_ws_url": self.url(f"{group}/builder", "ws", "ws"),
            "jwt_secret_path": self.secret_path(name),
        }

    def op_node_addresses(self, owner):
        others = [each for each in (*self.groups, VERIFIER) if each != owner]
        peers = [[self.url(f"{each}/{program}") for each in others] for program in ("op-node", "client")]
        engine = self.url(f"{owner}/client", "engine") if owner == VERIFIER else self.url(f"{owner}/rollup-boost")
        conductor_url = None if owner == VERIFIER else self.url(f"{owner}/conductor")
        return OpNodeAddresses(self.port(f"{owner}/op-node"), engine, conductor_url, *peers)

    def rpc_node_settings(self, name):
        return {
            "name": "rpc",
            "port": self.port(name),
            "genesis_path": self.genesis_path,
            "stream_urls": [self.url(f"{group}/conductor", "ws", "ws") + "/ws" for group in self.groups],
            "execution_urls": [self.url(f"{group}/client") for group in self.groups],
        }

    def names_of(self, component):
        owners = [*self.groups, *([VERIFIER] if component in ("client", "op-node") else [])]
        return [f"{owner}/{component}" for owner in owners]

    async def start_all(self):
        """Start everything but the conductors, and the users."""
        for component in ("client", "builder", "rollup-boost", "op-node"):
            await asyncio.gather(*map(self.start, self.names_of(component)))
        for group in self.groups:
            url = self.url(f"{group}/conductor", "ws", "ws") + "/ws"
            stream = self.platform.frame_client(url, self._on_frame, on_foreign=self._on_json)
            await stream.start()
            self.cleanup.push_async_callback(stream.close)
        self.run_in_background(self._send_transactions())

    def run_in_background(self, coroutine):
        task = asyncio.create_task(coroutine)
        self.cleanup.push_async_callback(asyncio.wait, [task])
        self.cleanup.callback(task.cancel)

    async def start_conductors(self):
        """Start the conductors, and return the group that leads once the chain is on time."""
        await asyncio.gather(*(self.start(f"{group}/conductor") for group in self.groups))
        return await self.wait_until_steady()

    # Calls

    def client(self, name, port="rpc"):
        if (url := self.url(name, port)) not in self._clients:
            secret = keccak256(name.partition("/")[0].encode())
            self._clients[url] = self.platform.rpc_client(url, jwt_secret=secret, timeout_s=5.0)
            self.cleanup.push_async_callback(self._clients[url].close)
        return self._clients[url]

    async def call(self, name, method, *params):
        return await self.client(name).call(method, *params)

    async def head(self, owner):
        return (await self.call(f"{owner}/op-node", "optimism_syncStatus"))["unsafe_l2"]

    async def status(self, group):
        return await self.call(f"{group}/conductor", "flashblocks_status")

    async def block(self, owner, number):
        name = number if isinstance(number, str) else quantity(number)
        return await self.call(f"{owner}/client", "eth_getBlockByNumber", name, False)

    async def payload(self, owner, number):
        raw = await self.call(f"{owner}/client", "debug_getRawBlock", quantity(number))
        return envelope_from_block(Block.from_rlp(to_bytes(raw)))

    async def last_block_with_canonical_origin(self, highest):
        """Return the number of the newest published block, up to `highest`, whose L1 origin no reorg has replaced."""
        for number in range(highest, 0, -1):
            if (origin := self._origins.get(number)) and await self.l1_hash(origin.number) == origin.hash:
                return number
        return 0

    async def set_execution_mode(self, mode):
        for group in self.groups:
            debug = self.client(f"{group}/rollup-boost", "debug")
            await debug.call("debug_setExecutionMode", {"execution_mode": mode})

    async def set_recover_mode(self, is_on):
        """Make every op-node set `noTxPool`, or stop doing so."""
        for group in self.groups:
            await self.call(f"{group}/op-node", "admin_setRecoverMode", is_on)

    async def start_sequencer_without_conductor(self, group):
        async def start():
            await self.call(f"{group}/op-node", "admin_overrideLeader")
            await self.call(f"{group}/op-node", "admin_startSequencer", (await self.head(group))["hash"])
            return True

        await self.until(start, "the sequencer starts")

    # Waiting

    async def until(self, condition, what, seconds=WAIT_S_MAX):
        """Return the first true result of an async condition. A failed call counts as false."""
        deadline = self.now() + seconds
        while self.now() < deadline:
            with contextlib.suppress(*RPC_ERRORS):
                if result := await condition():
                    return result
            await asyncio.sleep(0.05)
        raise AssertionError(f"waited {seconds} s until {what}; the logs are in {self.directory}")

    async def leader(self):
        async def find():
            for group in self.groups:
                with contextlib.suppress(*RPC_ERRORS):
                    if await self.call(f"{group}/conductor", "conductor_leader"):
                        return group
            return None

        return await self.until(find, "a conductor leads")

    async def wait_until_steady(self, groups=None):
        """Wait until one leader has sealed two blocks on time, and the groups are healthy. Return the leader."""
        first = {}

        async def is_steady():
            leader = await self.leader()
            head = await self.head(leader)
            healthy = [await self.call(f"{each}/conductor", "conductor_sequencerHealthy") for each in groups]
            if not all(healthy) or self.now() - head["timestamp"] > BLOCK_TIME_S + 1:
                first.clear()
            return head["number"] >= first.setdefault(leader, head["number"]) + 2 and leader

        groups = groups or self.groups
        return await self.until(is_steady, "the chain is on time and the groups are healthy")

    async def wait_for_head(self, owner, number):
        async def is_reached():
            return (await self.head(owner))["number"] >= number

        await self.until(is_reached, f"{owner} has block {number}")

    async def wait_for_open_block(self, leader):
        """Wait until the leader is in the middle of a block with users' transactions, and return its number."""

        async def is_open():
            status = await self.status(leader)
            return status["index"] in (3, 4, 5) and status["number"]

        return await self.until(is_open, "a block is half built")

    # Users

    async def _send_transactions(self):
        async def send(group, account):
            with contextlib.suppress(*RPC_ERRORS):
                first = await self.call(f"{group}/client", "eth_getTransactionCount", data(account.address), "latest")
                for raw in (transfer(account, to_int(first) + each) for each in range(2)):
                    self.user_transactions.add(data(keccak256(to_bytes(raw))))
                    with contextlib.suppress(RpcRejected):  # rollup-boost forwards it to its client and its builder
                        await self.call(f"{group}/rollup-boost", "eth_sendRawTransaction", raw)

        async with asyncio.TaskGroup() as tasks:
            for account in cycle(self.users):
                for group in self.groups:
                    tasks.create_task(send(group, account))
                await asyncio.sleep(BLOCK_TIME_S / len(self.users))

    async def send_to_builders(self, nonce):
        """Send a transaction that no execution client knows, and return its hash."""
        for group in self.groups:
            sent = await self.call(f"{group}/builder", "eth_sendRawTransaction", transfer(SPARE_ACCOUNT, nonce))
        return sent

    def _on_json(self, message):
        """Handle a message of op-conductor."""
        self._on_frame(self._decoder.read(message).frame)

    def _on_frame(self, frame):
        if isinstance(frame, RewindFrame):
            self.rewinds[frame.epoch] = frame
        elif isinstance(frame, FlashblockFrame):
            flashblock = decode_body(frame.body)
            transactions = flashblock.diff.transactions
            hashes = tuple(data(keccak256(raw)) for raw in transactions)
            if not frame.index:
                self._origins[frame.number] = origin_of(transactions[0])
            self.flashblocks.setdefault((frame.epoch, frame.number, frame.index, hashes), self.now())
            place = self._ends.get((frame.number, frame.index - 1)) if frame.index else 0
            self._ends[frame.number, frame.index] = None if place is None else place + len(hashes)
            key = frame.epoch, frame.number, frame.index, frozenset(hashes)
            self._places.setdefault(key, place)
            receipts = flashblock.metadata.receipts.items()
            self.receipts.setdefault(key, {data(tx_hash): summarize_receipt(receipt) for tx_hash, receipt in receipts})

    def longest_gap_s(self, since):
        """Return the longest time without a new flashblock from `since` until now."""
        first_seen = {}
        for (_, *flashblock), at in self.flashblocks.items():
            first_seen.setdefault(tuple(flashblock), at)
        times = [max((at for at in first_seen.values() if at <= since), default=since)]
        times += [at for at in first_seen.values() if at > since]
        return max(later - earlier for earlier, later in pairwise([*times, self.now()]))

    def _is_withdrawn(self, epoch, number):
        return any(each.epoch > epoch and each.number < number for each in self.rewinds.values())

    async def broken_preconfirmations(self):
        """Wait until every node has the same block above all that was published so far, and compare that chain with it.

        Returns:
            The published transactions that no rewind has withdrawn, and those of them that are not in their place or
            have another receipt.
        """
        seen = list(self.flashblocks)

        async def read_block(number):
            if response := await self.block(VERIFIER, number):
                with contextlib.suppress(WireError):  # a rewind has removed the block
                    return await with_receipts(self.client(f"{VERIFIER}/client"), parse_sealed_block("", response))
            return None

        async def read_chain():
            """Return None unless the nodes agree, and no rewind is announced while the blocks are read."""
            rewinds = list(self.rewinds.values())
            published = {}
            for epoch, number, index, hashes in seen:
                if not self._is_withdrawn(epoch, number):
                    key = epoch, number, index, frozenset(hashes)
                    published.setdefault(number, []).append((self._places[key], hashes, self.receipts[key]))
            tips = [await self.block(owner, max(published) + 1) for owner in (*self.groups, VERIFIER)]
            if not all(tips) or len({block["hash"] for block in tips}) > 1:
                return None
            chain = [(await read_block(number), flashblocks) for number, flashblocks in published.items()]
            return chain if len(rewinds) == len(self.rewinds) and all(block for block, _ in chain) else None

        promised, broken = {}, {}
        for block, flashblocks in await self.until(read_chain, "every node has the same block above the published"):
            sealed = list(block.transactions)
            results = dict(zip(sealed, block.receipts, strict=True))
            for place, hashes, receipts in flashblocks:
                promised |= dict.fromkeys(hashes)
                # If an earlier flashblock was missed, only the order within this one is known.
                first = next((at for at, each in enumerate(sealed) if each in hashes), 0) if place is None else place
                broken |= {each: None for at, each in enumerate(hashes, first) if sealed[at : at + 1] != [each]}
                broken |= {each: None for each, receipt in receipts.items() if results.get(each) != receipt}
        return list(promised), list(broken)

    async def assert_nothing_lost(self):
        async def has_evidence():
            kept = (hashes for epoch, number, _, hashes in self.flashblocks if not self._is_withdrawn(epoch, number))
            return any(map(self.user_transactions.intersection, kept))

        await self.until(has_evidence, "a user's transaction is published")
        promised, broken = await self.broken_preconfirmations()
        print(f"{len(promised)} published transactions, {len(self.rewinds)} rewinds, broken: {broken}")
        assert self.user_transactions.intersection(promised) and not broken
