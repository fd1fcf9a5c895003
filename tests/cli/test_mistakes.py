"""A mistyped command or option gets a short message with a suggestion, and no Python name."""

import pytest

from flashblocks.cli.main import main


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("stauts", "unknown command 'stauts'; did you mean status?"),
        ("up --grups 3", "--grups 3; did you mean --groups?"),
        ("up --fork-url=x", "did you mean --fork?"),
        ("up --zzz", "unrecognized arguments: --zzz.\n"),
        ("up --block-time 200ms", "expected seconds, such as 2, or 0.2 for 200 ms blocks; got '200ms'"),
        ("up --groups five", "--groups: expected a whole number, got 'five'"),
        ("up --set builder.max_gas=1", "did you mean max_gas_per_txn?"),
        ("load --tps fast", "--tps: expected a number, got 'fast'"),
        ("leader kil", "did you mean kill? The choices are show, transfer, kill"),
        ("drill run all --tsp 3", "did you mean --tps?\nFor all options, run: flashblocks drill run --help"),
        ("drill run all --block-time 2,fast", "expected seconds"),
        ("ray start --haed", "did you mean --head?"),
        ("run builder --rpc-prot 1", "did you mean --rpc-port?"),
        ("run builder --rpc-port x", "--rpc-port: expected a whole number, got 'x'"),
    ],
)
def test_mistake_is_explained(command, message, capsys):
    try:
        status = main(command.split())
    except SystemExit as exited:
        status = exited.code
    error = capsys.readouterr().err
    assert status == 2
    assert message in error
    assert len(error.splitlines()) <= 2
