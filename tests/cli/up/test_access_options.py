"""What `flashblocks up` says about the development methods, and which combinations of options it rejects."""

import argparse

import pytest

from flashblocks.cli.main import main
from flashblocks.cli.up import command as up
from flashblocks.cli.up.access_options import format_development_access


def notice(arguments: str) -> str:
    parser = argparse.ArgumentParser()
    up.configure(parser, [])
    return "\n".join(format_development_access(parser.parse_args(arguments.split())))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", "--dev adds snapshots"),
        ("--data-dir chain", "unless --trusted-proxy-addresses names it"),
        ("--trusted-proxy-addresses 127.0.0.1", "127.0.0.1 needs a JWT"),
        ("--host 0.0.0.0 --dev", "evm_revert"),
        ("--host 0.0.0.0 --insecure-dev-access", "WARNING: development methods are on for anyone"),
        ("--host 0.0.0.0 --gateway-dev-access --insecure-dev-access", "WARNING: development methods are on for anyone"),
        ("--host 0.0.0.0 --gateway-dev-access --operator-addresses 10.1.0.0/16", ", 10.1.0.0/16;"),
    ],
)
def test_up_says_that_development_methods_are_on(arguments: str, expected: str) -> None:
    assert expected in notice(arguments)


@pytest.mark.parametrize("arguments", ["", "--dev"])
def test_first_start_gets_one_short_line(arguments: str) -> None:
    (line,) = notice(arguments).splitlines()
    assert len(line) <= 80
    assert ("--dev" in line) == (arguments == "")


@pytest.mark.parametrize(
    "arguments",
    ["--no-dev-methods", "--gateway-dev-access --no-dev-methods", "--host 0.0.0.0", "--address auto", "--rpc-nodes 0"],
)
def test_up_says_nothing_if_they_are_off(arguments: str) -> None:
    assert notice(arguments) == ""


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--no-dev-methods --dev", "cannot be used with --no-dev-methods"),
        ("--insecure-dev-access --address auto", "cannot be used with --address"),
        ("--gateway-dev-access --address auto", "--gateway-dev-access is for a single machine"),
        ("--idle-timeout 5", "must be between 30 and"),
    ],
)
def test_conflicting_options_are_rejected(arguments: str, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["up", *arguments.split()]) == 1
    assert error in capsys.readouterr().err
