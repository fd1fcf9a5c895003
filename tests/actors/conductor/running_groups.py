"""Running groups on the virtual clock, and the means to observe and disturb them from outside."""

from flashblocks.actors.links.jsonrpc.execution_peers import OLDEST_STATE_METHOD
from flashblocks.wire.hexadecimal import data
from tests.actors.group_under_test import cluster
from tests.support.stubs import responding
from tests.support.virtual_clock import LOCALHOST
from tests.support.waiting import until

SECRET = bytes(range(32))
OTHER_HASH = b"\x99" * 32


async def start_groups(world, directory, count=1, *, blocks=0, **settings):
    """Return the groups, the leader first, once each has that many blocks. `settings` are the conductors'."""

    async def has_every_state(number, block_hash):
        return number

    (directory / "jwt.hex").write_text(SECRET.hex())
    settings["jwt_secret_path"] = str(directory / "jwt.hex")
    deployment = await world.cleanup.enter_async_context(
        cluster(directory, count, world=world, flashblock_time_ms=250, conductor_settings=settings)
    )
    for group in deployment.groups:
        group.boost.server.methods[OLDEST_STATE_METHOD] = has_every_state
    await until(lambda: deployment.leader and all(each.head >= blocks for each in deployment.groups), "the chain runs")
    return sorted(deployment.groups, key=lambda group: not group.is_leader)


async def call(group, method, *params):
    """Call a conductor as its operator."""
    return await group.cluster.platform.rpc_client(group.conductor_url, jwt_secret=SECRET).call(method, *params)


async def rewind(group, number):
    return await call(group, "conductor_rewind", hex(number), None, "why")


async def rewind_without(world, leader, follower, number):
    """Commit a rewind while the Raft link to a follower is down, and wait until the follower has replayed it."""
    ends = {leader.conductor.process, follower.conductor.process}
    links = [each for each in world.network.connections if {each.client, each.server} == ends]
    for link in links:
        link.address = "raft"  # all groups share a host, so the cut needs an address
    world.network.cut_path(LOCALHOST, "raft")
    await rewind(leader, number)
    for link in links:
        link.break_now()
    world.network.restore_path(LOCALHOST, "raft")
    await until(lambda: status(follower)["epoch"] == status(leader)["epoch"], "the follower catches up", wait_s_max=1)


def status(group):
    return group.conductor.component.status()


async def subscribe(world, group, kind=object):
    """Return a list that grows by each frame of that type on the group's stream."""
    frames = []

    def receive(frame):
        if isinstance(frame, kind):
            frames.append(frame)

    client = await world.start(world.platform.frame_client(group.cluster.url(group.index), receive))
    await until(lambda: client.connected, "the subscriber is connected")
    return frames


def op_node_methods(group):
    return group.op_node.component.server.methods


def imitate_upstream_op_node(group):
    """Take the op-node's own methods away, and make its resets wait, as for the next L1 block."""
    methods = op_node_methods(group)
    del methods["flashblocks_status"], methods["flashblocks_goBack"]
    methods["admin_resetDerivationPipeline"] = responding(None)
    group.conductor.component.op_node.forget()


def report_safe_head(group, number, block_hash):
    """Make the op-node report that it has derived this block from L1."""
    read_status = op_node_methods(group)["optimism_syncStatus"]

    async def sync_status():
        found = await read_status()
        return found | {"safe_l2": found["safe_l2"] | {"number": number, "hash": data(block_hash)}}

    op_node_methods(group)["optimism_syncStatus"] = sync_status
