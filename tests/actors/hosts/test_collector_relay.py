"""Who can write to the head's Jaeger. tests/hosts/test_jaeger_access.py has real agents and a real Jaeger."""

import asyncio
from contextlib import closing, suppress

from flashblocks.actors.hosts import collector_relay
from flashblocks.actors.hosts.collector_relay import CollectorRelay
from tests.actors.hosts.agents import StaticAgents
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_S_MAX, until

HEAD, WORKER, SECOND_ADDRESS, OTHER = (f"127.0.0.{number}" for number in range(2, 6))


async def echo(reader, writer):
    with closing(writer), suppress(ConnectionError):
        while line := await reader.readline():
            writer.write(line)


async def is_relayed(reader, writer):
    writer.write(b"span\n")
    with suppress(ConnectionError):
        return await reader.readline() == b"span\n"
    return False


async def test_only_the_current_hosts_reach_jaeger(monkeypatch):
    monkeypatch.setattr(collector_relay, "HOSTS_POLL_S", 0.001)
    (port,) = free_ports(1)
    tasks_before = len(asyncio.all_tasks())
    agents = StaticAgents({WORKER: SECOND_ADDRESS})

    async def can_write(source):
        with suppress(ConnectionError):
            reader, writer = await asyncio.open_connection(HEAD, port, local_addr=(source, 0))
            with closing(writer):
                return await is_relayed(reader, writer)
        return False

    async def wait_for_writers(*expected):
        writers = None
        async with asyncio.timeout(WAIT_S_MAX):
            while writers != set(expected):
                writers = {each for each in (HEAD, WORKER, SECOND_ADDRESS, OTHER) if await can_write(each)}

    async with await asyncio.start_server(echo, "127.0.0.1", port), CollectorRelay(HEAD, port, agents).serving():
        await wait_for_writers(HEAD, WORKER, SECOND_ADDRESS)
        reader, writer = await asyncio.open_connection(HEAD, port, local_addr=(WORKER, 0))
        with closing(writer):
            assert await is_relayed(reader, writer)
            agents.sources = {OTHER: None}
            await wait_for_writers(HEAD, OTHER)
            assert not await is_relayed(reader, writer)
    await until(lambda: len(asyncio.all_tasks()) == tasks_before, "all connections have ended")
