"""Runs the examples of a page in a reader's terminal.

An example must exit with 0, unless its comment or a table below says otherwise. The tables name examples by
`Example.key`.
"""

import re
import time
from pathlib import Path

from tests.docs.pages import Example
from tests.docs.situations import SITUATIONS
from tests.docs.terminal import Terminal, open_terminal

PAGE_S_MAX = 1800
STARTS_CLUSTER = re.compile(r"(flashblocks|make) up\b")
USES_LAUNCHER = re.compile(r"(flashblocks )?ray [a-z-]+ (-y |--replace )?cluster\.yaml")
"""These commands need several hosts. tests/hosts runs them on emulated ones."""

OTHER_PROGRAMS = {
    "docker": "needs Docker; tests/deployment runs the container's commands without it",
    "cast": "needs Foundry",
    "forge": "needs Foundry",
}
NEEDS_HOSTS = "needs OpenSSH and seven hosts; tests/hosts runs its equivalent on emulated ones"
NEEDS_OP_NODE = "needs upstream's op-node; see tests/system/test_external_binaries.py"
NEEDS_ROLLUP_BOOST = "needs upstream's rollup-boost; see tests/system/test_external_binaries.py"
NEEDS_INDEX = "installs a release, which needs a package index"
EXEMPT = {
    "make test": "runs the test suite itself, as CI does",
    ".venv/bin/pytest -s -o tmp_path_retention_policy=failed -m cluster tests/upstream": "is the suite `upstream`",
    "make trace": "needs conda-forge; .ci/first_use.py runs it",
    "flashblocks jaeger demo": "needs conda-forge; tests/cli/test_jaeger_command.py runs it",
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
        "needs Docker; see tests/cli/audit/test_audit_drill.py"
    ),
    "flashblocks trace TRACE_ID --data-dir DIRECTORY --open": "needs Jaeger; see tests/cli/pytest_plugin",
    "pip install flashblocks_ha-*.whl": NEEDS_INDEX,
    "pip install new/flashblocks_ha-*.whl": NEEDS_INDEX,
    "python3.14 -m venv ~/new-venv": NEEDS_INDEX,
    "~/new-venv/bin/pip install --require-hashes -r requirements.lock": NEEDS_INDEX,
    "~/new-venv/bin/pip install --no-deps --no-build-isolation .": NEEDS_INDEX,
    "flashblocks ray stop": NEEDS_HOSTS,
}
"""The examples that are not run, with the reason."""

EXEMPT_IN_README = {
    ". .venv/bin/activate": "the terminal has activated the environment",
    "pip install web3": "needs a package index",
    "pip install . pytest": "needs a package index; tests/cli/test_installed.py runs its equivalent",
    "flashblocks up --jaeger": "needs the Jaeger that `flashblocks jaeger demo` installs",
}
"""The same for the commands in the README's sentences."""

UNTIL_INTERRUPTED = {
    "flashblocks watch --name rehearsal": r"\d+",
    "flashblocks metrics --serve 127.0.0.1:9464": r"127\.0\.0\.1:9464",
    "async def listen():": r"(?m)^\d+ \d+ \d+$",
}
"""The examples that run until Ctrl-C, with the output after which it is pressed."""

EXIT_STATUSES = {
    "flashblocks drill simulate --seeds 5 --mutant no-fence": 1,
    "def test_the_stream_never_pauses(flashblocks):": 1,
    "def test_users_are_served(flashblocks):": 1,
}

EXPECTED_OUTPUT = {
    'w3 = Web3(Web3.HTTPProvider("http://127.0.0.1:8545/public"))': "preconfirmed in block",
    'node = Web3(Web3.HTTPProvider("http://127.0.0.1:8545"))': "'result'",
    "flashblocks load": "of 50 scheduled",
    "flashblocks drill simulate --seeds 5 --mutant no-fence": "stale epoch",
    "def test_the_stream_never_pauses(flashblocks):": "in Jaeger:\n  flashblocks trace ",
    "def test_users_are_served(flashblocks):": "violation: unavailable_s_max: ",
    "ray list actors": "sequencer-0/conductor",
    "flashblocks drop 0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266": "dropped 1",
}
"""Text that an example must print, where its exit status says too little."""

PROGRAM_FILES = {
    '@drill(expect="unnoticed")': "my_drills.py",
    "def test_a_preconfirmation_survives_the_leader(flashblocks):": "test_failover.py",
    "def test_the_stream_never_pauses(flashblocks):": "test_pause.py",
    "def test_my_app_reports_a_rate_limit(flashblocks):": "test_rate_limit.py",
}


def is_exempt(example: Example) -> bool:
    return example.key in EXEMPT or example.key.split()[0] in OTHER_PROGRAMS or bool(USES_LAUNCHER.match(example.key))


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
    return terminal.run(command, EXIT_STATUSES.get(example.key, example.stated_status))


def run_examples(page_name: str, printed: list[Example], home: Path) -> dict[str, str]:
    outputs: dict[str, str] = {}
    with open_terminal(home) as terminal:
        for example in printed:
            if (page_name, example.key) in SITUATIONS and example.key not in outputs:
                SITUATIONS[page_name, example.key](terminal)
            started = time.monotonic()
            output = run_example(terminal, example)
            outputs[example.key] = outputs.get(example.key, "") + output
            print(f"$ {example.key}  ({time.monotonic() - started:.0f} s)\n{output}")
            assert EXPECTED_OUTPUT.get(example.key, "") in output, example.key
    return outputs
