"""`load` and `audit` on a node that `up` did not start: the keys, the stated cost, and the consent."""

import json
import re
from collections.abc import Iterator

import pytest

from flashblocks.chaos.clients.load import LoadError
from flashblocks.chaos.clients.remote_load import read_keys
from flashblocks.cli import remote_load
from flashblocks.cli.main import main
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.clients.rpc_stack import RpcStack, running_rpc_stack

KEY, OTHER_KEY = (account.private_key.hex() for account in TEST_ACCOUNTS[:2])
ADDRESS = "0x" + TEST_ACCOUNTS[0].address.hex()


@pytest.fixture(scope="module")
def stack(tmp_path_factory) -> Iterator[RpcStack]:
    with running_rpc_stack(tmp_path_factory.mktemp("node")) as started:
        yield started


@pytest.fixture
def key_file(tmp_path):
    (tmp_path / "key").write_text(KEY)
    return tmp_path / "key"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_reads_keys_as_editors_save_them(key_file, encoding):
    key_file.write_bytes(f"# test\r\n0x{KEY.upper()}  # first\r\n\r\n {OTHER_KEY}\r\n{KEY}".encode(encoding))
    assert [each.private_key for each in read_keys(key_file)] == ["0x" + KEY, "0x" + OTHER_KEY]


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("", "holds no key"),
        (f"\nPRIVATE_KEY={KEY}", "line 2 is not a private key"),
        (KEY[:-1], "line 1"),
        ("0" * 64, "line 1"),
        ("f" * 64, "line 1"),
    ],
)
def test_names_the_wrong_line_without_quoting_it(key_file, content, text):
    key_file.write_text(content)
    with pytest.raises(LoadError, match=text) as error:
        read_keys(key_file)
    assert KEY[:16] not in str(error.value)


def test_key_in_place_of_its_file_is_not_printed(stack, capsys):
    assert main(["load", "--rpc", stack.url, "--key-file", KEY, "--burst", "1"]) == 2
    error = capsys.readouterr().err
    assert "not the key itself" in error and KEY not in error


@pytest.mark.extended
def test_loads_a_node_without_a_stream_within_the_stated_cost(stack, key_file, capsys):
    def balance():
        return stack.run_on_loop(lambda: stack.node.driver.chain.head.state.balance(TEST_ACCOUNTS[0].address))

    before = balance()
    assert main(["load", "--rpc", stack.url, "--key-file", str(key_file), "--burst", "5", "--json"]) == 0
    output = capsys.readouterr()
    assert json.loads(output.out)["sealed"] == 5
    assert f"up to 5 transactions from {ADDRESS} on chain 901" in output.err and KEY not in output.out + output.err
    stated = sum(map(float, re.findall(r"(?:at most|adds) ([\d.]+) ETH", output.err)))
    assert 0 < before - balance() <= stated * 10**18


@pytest.mark.extended
def test_needs_consent_unless_the_node_is_local(stack, key_file, capsys, monkeypatch):
    monkeypatch.setattr(remote_load, "is_loopback", lambda host: False)
    arguments = ["--rpc", stack.url, "--key-file", str(key_file)]
    assert main(["load", *arguments, "--burst", "1"]) == 2
    assert main(["audit", *arguments, "--stream", stack.sequencer.stream_url, "--fault", "true"]) == 2
    error = capsys.readouterr().err
    assert error.count("spends at most") == error.count("nothing was sent") == 2
    assert main(["load", *arguments, "--burst", "1", "--yes"]) == 0


def test_refuses_an_account_without_funds(stack, key_file, capsys):
    key_file.write_text("11" * 32)
    assert main(["load", "--rpc", stack.url, "--key-file", str(key_file), "--burst", "1"]) == 2
    assert "has no ether on chain 901" in capsys.readouterr().err
