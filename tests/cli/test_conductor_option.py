"""`status` and `rewind` with `--conductor`, for conductors that `up` has not started."""

import asyncio
import json

import pytest

from flashblocks.cli.main import main
from flashblocks.cli.status import conductor_status
from tests.actors.group_under_test import cluster
from tests.support.ports import free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.extended


async def run(*arguments):
    return await asyncio.to_thread(main, list(map(str, arguments)))


async def test_status_shows_problems_a_silent_conductor_and_a_stalled_chain(tmp_path, capsys, monkeypatch):
    async with cluster(tmp_path) as running:
        (group,) = running.groups
        await until(lambda: group.is_sequencing)
        group.conductor.component.neighbours.problems = ["a flag is missing"]
        url, silent = group.conductor_url, f"http://127.0.0.1:{free_ports(1)[0]}"
        monkeypatch.setattr(conductor_status, "STALL_S", 60.0)
        capsys.readouterr()
        assert await run("status", "--conductor", f"a={url}") == 0
        shown = capsys.readouterr().out
        assert f"{group.name}: leader, " in shown and "problem: a flag is missing" in shown

        assert await run("status", "--conductor", f"{url},{silent}", "--json") == 3
        printed = capsys.readouterr()
        result = json.loads(printed.out[printed.out.index("{\n") : printed.out.rindex("\n}") + 2])
        assert (result["advancing"], result["conductors"][silent]) == (True, None)
        assert result["conductors"][url]["role"] == "leader" and f"no status from {silent}" in printed.err

        last = group.conductor.component.status()
        monkeypatch.setattr(group.conductor.component, "status", lambda: last)
        monkeypatch.setattr(conductor_status, "STALL_S", 0.5)
        assert await run("status", "--conductor", url) == 3
        assert "the chain does not advance" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["status", "--conductor", "localhost:8547"], "expected URLs such as"),
        (["rewind", "1", "--reason", "x", "--conductor", "http://127.0.0.1:1"], "needs --jwt-secret"),
        (["rewind", "1", "--reason", "x", "--conductor", "http://127.0.0.1:1", "--jwt-secret", "/none"], "/none"),
        (["status", "--name", "none"], "pass --conductor URL"),
    ],
)
def test_mistake_gets_a_message(arguments, text, capsys):
    try:
        status = main(arguments)
    except SystemExit as exit:
        status = exit.code
    assert status in (1, 2) and text in capsys.readouterr().err
