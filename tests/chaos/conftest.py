"""Fixture for a fake cluster: an endpoints.json with five groups whose processes do not exist."""

import pytest

from flashblocks.chaos.faults.process import ACTORS
from flashblocks.chaos.target import DrillTarget
from tests.support.endpoints import write_endpoints


@pytest.fixture
def target(tmp_path):
    groups = [
        {
            "name": f"sequencer-{number}",
            "actors": {
                actor: {
                    "pid": 2**22 + 100 * number + place,
                    "rpc": f"http://127.0.0.1:{9000 + 10 * number + place}",
                    "ws": f"ws://127.0.0.1:{9500 + 10 * number + place}/ws",
                }
                for place, actor in enumerate(ACTORS)
            },
        }
        for number in range(5)
    ]
    known = {
        "groups": groups,
        "data_dir": str(tmp_path / "data"),
        "rpc": {"http": "http://127.0.0.1:9999", "ws": "ws://127.0.0.1:9999"},
        "accounts": [{"address": "0x" + "11" * 20, "private_key": "0x" + "22" * 32}],
    }
    return DrillTarget(write_endpoints(tmp_path / "endpoints.json", **known))
