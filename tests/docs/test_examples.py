"""Runs the commands and Python programs of the README and docs/, as printed and in the order of each page.

An example must exit with 0, unless a table below says otherwise. The tables name examples by `Example.key`.
"""

import importlib.util
import json
import re
import secrets
import shlex
import time
from collections.abc import Callable
from importlib.metadata import version
from pathlib import Path

import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.tracing.upstream_metrics import DISTRIBUTION
from flashblocks.wire.protocol import PROTOCOL
from tests.docs.pages import CODE_BLOCK, MANUAL, ROOT, SHELL_LANGUAGES, Example, examples
from tests.docs.terminal import Terminal, open_terminal
from tests.installations import create_installation

PAGE_S_MAX = 1800
README = ROOT / "README.md"
STARTS_CLUSTER = re.compile(r"(flashblocks|make) up\b")

OTHER_PROGRAMS = {
    "docker": "needs Docker",
    "cast": "needs Foundry",
    "forge": "needs Foundry",
    "micromamba": "needs conda-forge",
}
NEEDS_HOSTS = "needs OpenSSH and seven hosts; tests/hosts runs its equivalent on emulated ones"
NEEDS_OP_NODE = "needs upstream's op-node; see tests/system/test_external_binaries.py"
NEEDS_ROLLUP_BOOST = "needs upstream's rollup-boost; see tests/system/test_external_binaries.py"
NEEDS_INDEX = "installs a release, which needs a package index"
EXEMPT = {
    "make test": "runs the test suite itself, as CI does",
    "flashblocks up --jaeger": "needs Jaeger; see tests/tracing/test_jaeger.py",
    "flashblocks up --jaeger ~/jaeger/bin/jaeger-all-in-one": "needs Jaeger; see tests/tracing/test_own_jaeger.py",
    "flashblocks up --detach --op-node ./op-node": NEEDS_OP_NODE,
    "flashblocks up --op-node '0=./op-node --l1={l1_url} --l2={engine_url} --l2.jwt-secret={jwt_secret_path} "
    "--rollup.config={rollup_config} …'": NEEDS_OP_NODE,
    "flashblocks up --groups 3 --rollup-boost ./rollup-boost --detach": NEEDS_ROLLUP_BOOST,
    "flashblocks run conductor --raft-peers $RAFT_PEERS --raft-password-path raft-password "
    "--start-block $NUMBER:$HASH --jwt-secret-path jwt.hex --host $ADDRESS --peer-urls $PEER_URLS "
    "--peer-execution-urls $CLIENT_URLS --rollup-boost-debug-url http://127.0.0.1:5555 "
    "--builder-url $BUILDER_URL --operator-addresses $BATCHER_ADDRESS": NEEDS_ROLLUP_BOOST,
    'flashblocks audit --stream "$STREAM_URL" --rpc "$RPC_URL" --key-file KEY --tps 10 '
    '--fault "docker kill sequencer-0" --recover "docker start sequencer-0" --count 10 --report out.html': (
        "needs Docker; see tests/cli/test_audit_drill.py"
    ),
    "python3 -m venv ~/new-venv": NEEDS_INDEX,
    "~/new-venv/bin/pip install --require-hashes -r requirements.lock": NEEDS_INDEX,
    "~/new-venv/bin/pip install --no-deps --no-build-isolation .": NEEDS_INDEX,
    "ray up -y cluster.yaml": NEEDS_HOSTS,
    "ray exec cluster.yaml 'flashblocks up --address auto --wait 300 --detach --data-dir /var/lib/flashblocks'": (
        NEEDS_HOSTS
    ),
    "ray exec cluster.yaml 'flashblocks status'": NEEDS_HOSTS,
    "ray exec cluster.yaml 'flashblocks replace-host --address auto 192.0.2.13 192.0.2.16'": NEEDS_HOSTS,
    "flashblocks down --address auto": NEEDS_HOSTS,
    "flashblocks ray restart": NEEDS_HOSTS,
    "flashblocks ray stop": NEEDS_HOSTS,
    "flashblocks up --address auto --wait 300 --detach --data-dir /var/lib/flashblocks": NEEDS_HOSTS,
}
"""The examples that are not run, with the reason."""

UNTIL_INTERRUPTED = {
    "flashblocks watch --name rehearsal": r"\d+",
    "flashblocks metrics --serve 127.0.0.1:9464": r"127\.0\.0\.1:9464",
    "async def listen():": r"(?m)^\d+ \d+ \d+$",
}
"""The examples that run until Ctrl-C, with the output after which it is pressed."""

EXIT_STATUSES = {"flashblocks drill simulate --seeds 5 --mutant no-fence": 1}

EXPECTED_OUTPUT = {
    'op_node = Web3(Web3.HTTPProvider("http://127.0.0.1:9545"))': "'result'",
    "flashblocks drill simulate --seeds 5 --mutant no-fence": "stale epoch",
    "ray list actors": "sequencer-0/conductor",
}
"""Text that an example must print, where its exit status says too little."""


def start_cluster(terminal: Terminal) -> None:
    terminal.up("flashblocks up --detach")


def serve_live_chain(terminal: Terminal) -> None:
    job = terminal.start(f"cd {shlex.quote(str(ROOT))} && exec python -m tests.fork.serve 127.0.0.1")
    job.wait_until(lambda: job.output.endswith("}\n"))
    live = json.loads(job.output.splitlines()[-1])
    terminal.variables |= {"RPC_URL": live["url"], "BLOCK": str(live["number"])}


def start_network_to_audit(terminal: Terminal) -> None:
    start_cluster(terminal)
    terminal.start("flashblocks load --tps 5 --duration 12")  # the audit of an idle chain is inconclusive
    terminal.variables |= {"STREAM_URL": "ws://127.0.0.1:8550/ws", "RPC_URL": "http://127.0.0.1:8545"}


def write_key_file(terminal: Terminal) -> None:
    (terminal.home / "KEY").write_text(TEST_ACCOUNTS[0].private_key.hex())


def wait_for_block_42(terminal: Terminal) -> None:
    start_cluster(terminal)
    client = "web3.Web3(web3.HTTPProvider('http://127.0.0.1:8545'))"
    terminal.run(f'python -c "import time, web3\nwhile {client}.eth.block_number < 42: time.sleep(1)"')


def install_new_release(terminal: Terminal) -> None:
    start_cluster(terminal)
    create_installation(terminal.home / "new-venv", f"{version(DISTRIBUTION)}.post1", PROTOCOL)


def write_jwt_secret(terminal: Terminal) -> None:
    (terminal.home / "FILE").write_text(secrets.token_hex(32))


def require_dashboard(_: Terminal) -> None:
    if importlib.util.find_spec("aiohttp_cors") is None:
        pytest.skip("the earlier examples passed; the rest of the page needs ray[default]")


Preparations = dict[tuple[str, str], Callable[[Terminal], None]]
PREPARATIONS: Preparations = {
    ("test-an-app.md", "async def listen():"): start_cluster,
    ("fork-a-chain.md", 'flashblocks up --fork "$RPC_URL"'): serve_live_chain,
    ("test-an-app.md", 'op_node = Web3(Web3.HTTPProvider("http://127.0.0.1:9545"))'): start_cluster,
    (
        "drill-your-own-chain.md",
        'flashblocks audit --stream "$STREAM_URL" --rpc "$RPC_URL" --duration 20 --report audit.html',
    ): (start_network_to_audit),
    (
        "drill-your-own-chain.md",
        'flashblocks load --rpc "$RPC_URL" --key-file KEY --tps 20 --duration 10',
    ): write_key_file,
    ("telemetry.md", "flashblocks metrics"): start_cluster,
    ("read-traces.md", "flashblocks trace summary --last 60s"): start_cluster,
    ("move-leadership.md", "flashblocks leader show"): start_cluster,
    ("scale.md", "flashblocks scale --groups 7 --proxies 3 --rpc-nodes 2"): start_cluster,
    ("backup.md", "flashblocks backup BACKUP"): start_cluster,
    ("rotate-secrets.md", "flashblocks rotate-secrets"): start_cluster,
    ("troubleshoot.md", "flashblocks incident --save incident/"): start_cluster,
    ("rewind.md", 'flashblocks rewind 41 --reason "block 42 cannot be executed" --yes'): wait_for_block_42,
    ("upgrade-release.md", "flashblocks rollout --python ~/new-venv/bin/python"): install_new_release,
    ("rotate-secrets.md", "flashblocks rotate-secrets --only jwt --new-jwt-secret FILE"): write_jwt_secret,
    (
        "external-binaries.md",
        "flashblocks drill kill-leader --actor op-node --count 5 --report first-drill",
    ): start_cluster,
    ("use-ray.md", 'eval "$(flashblocks env)"'): start_cluster,
    ("use-ray.md", "flashblocks up --dashboard --detach"): require_dashboard,
}
"""What a page's text tells or assumes the reader to have done before the first occurrence of an example."""

PROGRAM_FILES = {
    '@drill(expect="unnoticed")': "my_drills.py",
    "def test_a_preconfirmation_survives_the_leader(flashblocks):": "test_failover.py",
    "def test_my_app_reports_a_rate_limit(flashblocks):": "test_rate_limit.py",
}


def is_exempt(example: Example) -> bool:
    return example.key in EXEMPT or example.key.split()[0] in OTHER_PROGRAMS


def save_program(terminal: Terminal, example: Example) -> str:
    """Write a Python example to a file, and return the command that runs it."""
    name = PROGRAM_FILES.get(example.key, "test_example.py" if example.key.startswith("def test_") else "example.py")
    is_test = name.startswith("test_")
    (terminal.home / name).write_text(example.text)
    return f"{'pytest' if is_test else 'python'} {name}"


def run_example(terminal: Terminal, example: Example) -> str:
    command = save_program(terminal, example) if example.is_python else example.text
    if STARTS_CLUSTER.match(command):
        return terminal.up(command)
    if example.key in UNTIL_INTERRUPTED:
        job = terminal.start(command)
        job.wait_until(lambda: re.search(UNTIL_INTERRUPTED[example.key], job.output))
        return job.interrupt()
    return terminal.run(command, EXIT_STATUSES.get(example.key, 0))


def run_page(page: Path, home: Path) -> dict[str, str]:
    """Run a page's examples, and return the output of each."""
    return run_examples(page.name, [each for each in examples(page) if not is_exempt(each)], home, PREPARATIONS)


def run_examples(page_name: str, printed: list[Example], home: Path, preparations: Preparations) -> dict[str, str]:
    outputs: dict[str, str] = {}
    with open_terminal(home) as terminal:
        for example in printed:
            if (page_name, example.key) in preparations and example.key not in outputs:
                preparations[page_name, example.key](terminal)
            started = time.monotonic()
            output = outputs[example.key] = run_example(terminal, example)
            print(f"$ {example.key}  ({time.monotonic() - started:.0f} s)\n{output}")
            assert EXPECTED_OUTPUT.get(example.key, "") in output, example.key
    return outputs


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(PAGE_S_MAX)
def test_readme_runs_and_traces_the_failover_that_it_caused(tmp_path: Path) -> None:
    outputs = run_page(README, tmp_path)
    (epoch,) = re.findall(r"epoch (\d+)", outputs["flashblocks leader kill"])
    assert re.findall(r"epoch\s+(\d+)", outputs["flashblocks trace last-failover"]) == [epoch]


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(PAGE_S_MAX)
@pytest.mark.parametrize(
    "page",
    [page for page in MANUAL if page != README and not all(map(is_exempt, examples(page)))],
    ids=lambda page: page.stem,
)
def test_page_runs(page: Path, tmp_path: Path) -> None:
    assert run_page(page, tmp_path)


def test_tables_name_only_printed_examples() -> None:
    printed = {(page.name, example.key) for page in MANUAL for example in examples(page)}
    assert PREPARATIONS.keys() <= printed
    named = {*EXEMPT, *UNTIL_INTERRUPTED, *EXIT_STATUSES, *EXPECTED_OUTPUT, *PROGRAM_FILES}
    assert named <= {key for _, key in printed}


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.stem)
def test_commands_are_printed_only_in_blocks_that_are_run(page: Path) -> None:
    for language, block in CODE_BLOCK.findall(page.read_text()):
        assert language in SHELL_LANGUAGES or not re.search(r"(?m)^ *(\$ )?(flashblocks|make|ray) [a-z]", block), block
