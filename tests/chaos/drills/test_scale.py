"""The scale drills are skipped on a cluster whose groups `flashblocks scale` cannot change."""

import os
import subprocess
from types import SimpleNamespace

import pytest

from flashblocks.chaos.drills.scale import scale_drills
from tests.support.endpoints import make_endpoints


@pytest.mark.parametrize(("external", "is_skipped"), [("op-node", True), ("conductor", True), ("builder", False)])
def test_skipped_with_an_external_binary_that_has_fixed_peers(external: str, is_skipped: bool) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as binary:
        actors = {name: {"pid": os.getpid()} for name in ("op-node", "conductor")} | {external: {"pid": binary.pid}}
        endpoints = make_endpoints(groups=[{"name": "sequencer-0", "actors": actors}])
        target = SimpleNamespace(endpoints=lambda: endpoints, groups=lambda: endpoints.groups)
        for drill in scale_drills():
            assert any(reason(target) for reason in drill.preconditions) == is_skipped
