"""`flashblocks genesis` prints a loadable genesis, with or without scheduled upgrades."""

import json

import pytest

from flashblocks.cli.main import main
from flashblocks.execution.block.genesis import load_genesis

JOVIAN = ("--jovian-time", "1_800_000_060")
KARST = ("--karst-time", "1_800_000_090")


@pytest.mark.parametrize(
    ("options", "jovian", "karst"),
    [((), 0, 0), (JOVIAN, 1_800_000_060, 1_800_000_060), ((*JOVIAN, *KARST), 1_800_000_060, 1_800_000_090)],
)
def test_prints_genesis_with_upgrade_times(
    options: tuple[str, ...], jovian: int | None, karst: int | None, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["genesis", "--chain-id", "905", "--timestamp", "1800000000", *options]) == 0
    spec, block, _ = load_genesis(json.loads(capsys.readouterr().out))
    assert (spec.chain_id, block.header.timestamp) == (905, 1_800_000_000)
    assert (spec.jovian_time, spec.karst_time) == (jovian, karst)


def test_denim_is_accepted_but_not_with_lagoon(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["genesis", "--denim-time", "1900000000"]) == 0
    assert load_genesis(json.loads(capsys.readouterr().out))[0].denim_time == 1_900_000_000
    assert main(["genesis", "--denim-time", "1900000000", "--lagoon-time", "1900000000"]) == 1
    assert "Lagoon or Denim, not both" in capsys.readouterr().err
