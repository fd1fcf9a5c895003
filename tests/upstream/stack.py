"""A stack as in docs/how-to/replace-op-conductor.md, made of test doubles or of the real programs.

A group has upstream's op-node, rollup-boost and execution client, with our conductor and builder. The verifier has only
an op-node and a client, and gets its blocks by gossip. Users send nine transactions per second.
"""

import asyncio
import contextlib
import json
from itertools import cycle, pairwise

from msgspec import field
from msgspec.structs import replace

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID, default_genesis, load_genesis
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.op_node.rollup import rollup_config_from_genesis
from flashblocks.wire.external_stream import ExternalStreamDecoder
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import FlashblockFrame, RewindFrame
from flashblocks.wire.hexadecimal import data, quantity, to_int
from flashblocks.wire.keccak import keccak256

VERIFIER = "verifier"
SECRET = bytes(range(32))
BLOCK_TIME_S = 2
L1_BLOCK_TIME_S = 3
WAIT_S_MAX = 90.0
RPC_ERRORS = (RpcRejected, RpcNoResponse)
*USERS, SPARE_ACCOUNT = TEST_ACCOUNTS


def transfer(account, nonce):
    fields = {"to": account.address, "max_fee_per_gas": 10**10, "max_priority_fee_per_gas": 10**6}
    return data(sign_transaction(account.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=nonce, **fields))


class Options(UpstreamPrograms, frozen=True):
    groups: str = "abc"
    conductor: dict = field(default_factory=dict)
    """Settings that replace those of the how-to. None omits one."""


class Stack:
    """Subclasses provide `address`, `start`, `kill` and `reorganise_l1`. A process is named like `a/op-node`."""

    def __init__(self, platform, directory, options):
        self.platform = platform
        self.directory = directory
        self.options = replace(options, conductor=dict(options.conductor))
        self.groups = list(options.groups)
        self.now = platform.schedule_time
        self.flashblocks = {}
        """When each flashblock was first seen, by (epoch, number, index, transaction hashes)."""
        self.rewinds = {}  # by epoch
        self.cleanup = contextlib.AsyncExitStack()
        self._clients = {}
        self._decoder = ExternalStreamDecoder()
        self.genesis_path = str(directory / "genesis.json")
        self.rollup_path = str(directory / "rollup.json")
        self.secret_path = str(directory / "jwt.hex")

    def create_chain(self, timestamp, l1_genesis):
        genesis = default_genesis(timestamp=timestamp, jovian_time=0)
        self.config = rollup_config_from_genesis(genesis, load_genesis(genesis)[1].hash, l1_genesis, BLOCK_TIME_S)
        (self.directory / "genesis.json").write_text(json.dumps(genesis))
        (self.directory / "rollup.json").write_text(json.dumps(self.config.to_json() | {"seq_window_size": 3600}))
        (self.directory / "jwt.hex").write_text(SECRET.hex())

    def url(self, name, port="rpc", scheme="http"):
        return f"{scheme}://{self.address(name, port)}"

    def port(self, name, port="rpc"):
        return int(self.address(name, port).rpartition(":")[2])

    def conductor_settings(self, group):
        name = f"{group}/conductor"
        boost = f"{group}/rollup-boost"
        settings = {
            "name": group,
            "data_dir": str(self.directory / name),
            "genesis_path": self.rollup_path,
            "rpc_port": self.port(name),
            "ws_port": self.port(name, "ws"),
            "raft_port": self.port(name, "raft"),
            "raft_peers": {each: self.address(f"{each}/conductor", "raft") for each in self.groups},
            "raft_password_path": self.secret_path,
            "jwt_secret_path": self.secret_path,
            "peer_urls": {each: self.url(f"{each}/conductor") for each in self.groups},
            "peer_execution_urls": [self.url(f"{each}/client") for each in self.groups if each != group],
            "op_node_url": self.url(f"{group}/op-node"),
            "execution_url": self.url(boost),
            "rollup_boost_ws_url": self.url(boost, "ws", "ws"),
            "rollup_boost_debug_url": self.url(boost, "debug"),
        }
        return {key: value for key, value in (settings | self.options.conductor).items() if value is not None}

    def builder_settings(self, group):
        name = f"{group}/builder"
        others = [each for each in self.groups if each != group]
        return {
            "name": group,
            "genesis_path": self.genesis_path,
            "jwt_secret_path": self.secret_path,
            "rpc_port": self.port(name),
            "engine_port": self.port(name, "engine"),
            "ws_port": self.port(name, "ws"),
            "peer_urls": [self.url(f"{group}/client"), *(self.url(f"{each}/builder") for each in others)],
        }

    async def start_all(self):
        """Start everything but the conductors, and the users."""
        for component in ("client", "builder", "rollup-boost", "op-node"):
            owners = [*self.groups, *([VERIFIER] if component in ("client", "op-node") else [])]
            await asyncio.gather(*(self.start(f"{owner}/{component}") for owner in owners))
        for group in self.groups:
            url = self.url(f"{group}/conductor", "ws", "ws") + "/ws"
            stream = self.platform.frame_client(url, self._on_frame, on_foreign=self._on_json)
            await stream.start()
            self.cleanup.push_async_callback(stream.close)
        users = asyncio.create_task(self._send_transactions())
        self.cleanup.push_async_callback(asyncio.wait, [users])
        self.cleanup.callback(users.cancel)

    async def start_conductors(self):
        """Start the conductors, and return the group that leads once the chain is on time."""
        await asyncio.gather(*(self.start(f"{group}/conductor") for group in self.groups))
        return await self.wait_until_steady()

    # Calls

    def client(self, name, port="rpc"):
        if (url := self.url(name, port)) not in self._clients:
            self._clients[url] = self.platform.rpc_client(url, jwt_secret=SECRET, timeout_s=5.0)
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
                boost = f"{group}/rollup-boost"  # which forwards to its client and its builder
                first = to_int(await self.call(boost, "eth_getTransactionCount", data(account.address), "latest"))
                for nonce in (first, first + 1):
                    with contextlib.suppress(RpcRejected):
                        await self.call(boost, "eth_sendRawTransaction", transfer(account, nonce))

        async with asyncio.TaskGroup() as tasks:
            for account in cycle(USERS):
                for group in self.groups:
                    tasks.create_task(send(group, account))
                await asyncio.sleep(BLOCK_TIME_S / len(USERS))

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
            hashes = tuple(data(keccak256(raw)) for raw in decode_body(frame.body).diff.transactions)
            self.flashblocks.setdefault((frame.epoch, frame.number, frame.index, hashes), self.now())

    def longest_gap_s(self, since):
        """Return the longest time without a new flashblock from `since` until now."""
        first_seen = {}
        for (_, *flashblock), at in self.flashblocks.items():
            first_seen.setdefault(tuple(flashblock), at)
        times = [max((at for at in first_seen.values() if at <= since), default=since)]
        times += [at for at in first_seen.values() if at > since]
        return max(later - earlier for earlier, later in pairwise([*times, self.now()]))

    async def broken_preconfirmations(self):
        """Wait until every node has the same block above all that was published so far, and compare that chain with it.

        Returns:
            The number of published transactions that no rewind has withdrawn, and those that are not in their place.
        """
        published = {}
        for epoch, number, index, hashes in list(self.flashblocks):
            if not any(each.epoch > epoch and each.number < number for each in self.rewinds.values()):
                published.setdefault(number, set()).add((index, hashes))
        last = max(published) + 1

        async def agree():
            blocks = [await self.block(owner, last) for owner in (*self.groups, VERIFIER)]
            return all(blocks) and len({block["hash"] for block in blocks}) == 1

        await self.until(agree, f"every node has the same block {last}")
        count, broken = 0, []
        for number, flashblocks in published.items():
            sealed = (await self.block(VERIFIER, number))["transactions"]
            promised = [each for _, hashes in sorted(flashblocks) for each in hashes]
            count += len(set(promised))
            if sorted(index for index, _ in flashblocks) == list(range(len(flashblocks))):
                broken += [each for place, each in enumerate(promised) if sealed[place : place + 1] != [each]]
            else:  # a flashblock was missed, or the block was built twice
                broken += set(promised) - set(sealed)
        return count, broken

    async def assert_nothing_lost(self):
        count, broken = await self.broken_preconfirmations()
        print(f"{count} published transactions, {len(self.rewinds)} rewinds, broken: {broken}")
        assert count and not broken
