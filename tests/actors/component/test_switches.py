import asyncio
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.component.switches import Switches, SwitchNotSaved, SwitchStore
from flashblocks.wire.files import FileError
from tests.support.power_loss import power_loss_at_exit
from tests.support.stubs import raising


class Example(Switches, frozen=True):
    paused: bool = False
    limits: tuple[int, int] = (0, 0)


def open_store(directory: Path | str) -> SwitchStore[Example]:
    return SwitchStore(Example, str(directory), "example", structlog.get_logger())


async def test_switches_survive_a_restart_and_leave_no_file_once_cleared(tmp_path: Path) -> None:
    await open_store(tmp_path).update(paused=True, limits=(300, 2**70))
    restarted = open_store(tmp_path)
    assert restarted.current == Example(paused=True, limits=(300, 2**70))
    await restarted.update(paused=False)
    assert open_store(tmp_path).describe() == {"limits": [300, 2**70]}
    await restarted.update(limits=tuple([0] * 2))  # equal to the default, but another object
    assert restarted.describe() == {}
    assert not (tmp_path / "example-switches.json").exists()


async def test_the_last_of_concurrent_updates_is_stored(tmp_path: Path) -> None:
    store = open_store(tmp_path)
    await asyncio.gather(*(store.update(limits=(size, 0)) for size in (*range(20), 0)))
    assert open_store(tmp_path).current == store.current == Example()


async def test_without_a_data_directory_switches_last_until_the_restart() -> None:
    store = open_store("")
    await store.update(paused=True)
    assert (store.describe(), open_store("").describe()) == ({"paused": True}, {})


@pytest.mark.parametrize("content", [b"", b'{"paus', b"\xff\x00\x81", b"[]", b'{"paused": 1}', b'{"pauzed": true}'])
def test_a_damaged_file_is_reported_with_its_path_and_a_remedy(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "example-switches.json"
    path.write_bytes(content)
    with pytest.raises(FileError, match=rf"is damaged: {path}.*delete it"):
        open_store(tmp_path)


async def test_a_failed_write_is_reported_keeps_the_old_file_and_can_be_repeated(tmp_path: Path, monkeypatch) -> None:
    store = open_store(tmp_path)
    await store.update(limits=(1, 2))
    monkeypatch.setattr("os.fsync", raising(OSError(28, "No space left on device")))
    with pytest.raises(SwitchNotSaved, match="in effect, but a restart would undo it"):
        await store.update(paused=True)
    assert (store.current.paused, open_store(tmp_path).current) == (True, Example(limits=(1, 2)))
    monkeypatch.undo()
    await store.update(paused=True)
    assert open_store(tmp_path).current.paused


async def test_setting_and_clearing_a_switch_both_survive_a_power_loss(tmp_path: Path) -> None:
    store = open_store(tmp_path / "new")
    for paused in (True, False):
        with power_loss_at_exit(tmp_path):
            await store.update(paused=paused)
        assert open_store(tmp_path / "new").current == Example(paused=paused)


async def test_clearing_a_switch_can_be_repeated_after_a_failure(tmp_path: Path, monkeypatch) -> None:
    store = open_store(tmp_path)
    await store.update(paused=True)
    monkeypatch.setattr(Path, "unlink", raising(OSError(5, "Input/output error")))
    with pytest.raises(SwitchNotSaved):
        await store.update(paused=False)
    monkeypatch.undo()
    await store.update(paused=False)
    assert open_store(tmp_path).current == Example()
