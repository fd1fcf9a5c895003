"""The ports that a cluster, Ray included, opens on a machine with a default route."""

import re

import pytest

from tests.system.command_line import FLASHBLOCKS
from tests.system.namespaces import machine_and_neighbour

pytestmark = [pytest.mark.cluster, pytest.mark.long]

RPC_STREAM_AND_INGRESS = {8545, 8550, 8080}


@pytest.mark.parametrize(("options", "exposed"), [((), set()), (("--host", "0.0.0.0"), RPC_STREAM_AND_INGRESS)])
def test_only_documented_ports_listen_beyond_loopback(options: tuple[str, ...], exposed: set[int]) -> None:
    with machine_and_neighbour() as (machine, _):
        try:
            found = machine.run(
                FLASHBLOCKS, "up", "--name", "listens", "--groups", "1", "--proxies", "1", "--detach", *options
            )
            offset = int(re.search(r":(\d+545)\b", found)[1]) - 8545  # depends on the other clusters on this machine
            assert machine.exposed_ports() == {port + offset for port in exposed}
        finally:
            machine.run(FLASHBLOCKS, "down", "--name", "listens", check=False)
