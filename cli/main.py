"""Entry point of the ``flashblocks`` command, which dispatches to a subcommand.

``--help`` needs only the `COMMANDS` table, so it finishes in well under 200 ms. A subcommand's module and its imports
are loaded only when it runs.
"""

import importlib
import os
import re
import shlex
import sys
import textwrap
from collections.abc import Sequence
from contextlib import nullcontext

from flashblocks.actors.component.command_line import ArgumentParser, HelpFormatter, suggest
from flashblocks.actors.component.service_variables import is_service_variable
from flashblocks.cli.init_process import continue_under_init, exit_on_sigterm
from flashblocks.cli.output import INTERRUPTED_STATUS, CommandError, discard, print_notice, tolerating_lost_output
from flashblocks.wire.urls import redact_secrets

OPTION_FILE_DEPTH_MAX = 8
LINUX_COMMANDS = ("up", "ray", "jaeger")
SERVER_COMMANDS = ("up", "run")
ENDED_BY_CLOSED_PIPE = ("watch", "run", "drill")
"""These commands stop when nobody reads their output. The others finish their work."""
NEEDS_LINUX = "needs Linux; on macOS and Windows, use the container (see the Dockerfile, or docs/how-to/test-an-app.md)"
OPTION_FILE_CHARACTERS_MAX = 100_000
# Matches quoted or escaped text (group 1, which is kept) or a comment.
_QUOTED_OR_COMMENT = re.compile(r"""('[^']*'|"(?:\\.|[^"\\])*"|\\.)|(?<!\S)#[^\n]*""", re.DOTALL)

SYNONYMS = {"start": "up", "stop": "down", "restart": "rollout"}
"""Other programs' words for our commands, which no comparison of spellings would find."""

HELP_WIDTH = 80
COMMAND_GROUPS = {
    "Get started": {
        "up": ("flashblocks.cli.up.command", "start a cluster and show a live view of it"),
        "status": ("flashblocks.cli.status.command", "show the leader and the health of every component"),
        "drill": ("flashblocks.chaos.cli", "inject faults and check that subscribers lost no preconfirmation"),
        "trace": ("flashblocks.cli.trace.command", "show where the time of a transaction, block or failover was spent"),
        "down": ("flashblocks.cli.down", "stop a cluster and remove its temporary files"),
    },
    "Test and observe": {
        "leader": ("flashblocks.cli.leader", "show the leader, transfer leadership, or kill the leader"),
        "load": ("flashblocks.cli.load", "send transactions at a fixed rate and report latencies"),
        "watch": ("flashblocks.cli.watch", "print the flashblock stream, one line per flashblock"),
        "jaeger": ("flashblocks.cli.jaeger_command", "install Jaeger, or show a failover in it"),
        "metrics": ("flashblocks.cli.metrics", "print all components' metrics, or their Prometheus scrape targets"),
        "audit": ("flashblocks.cli.audit.command", "check any network's preconfirmations against its sealed blocks"),
    },
    "Deploy and maintain": {
        "ray": ("flashblocks.cli.host_ray", "write a launcher file for 'ray up', or manage Ray on one of its hosts"),
        "rollout": (
            "flashblocks.cli.rollout",
            "restart or upgrade a cluster, one group at a time, while the chain runs",
        ),
        "scale": ("flashblocks.cli.scale", "change the number of groups, proxies and rpc-nodes of a running cluster"),
        "backup": ("flashblocks.cli.backup", "copy a running chain from a follower, and verify the copy"),
        "rotate-secrets": ("flashblocks.cli.rotate_secrets", "replace the secrets while the chain runs"),
    },
    "Handle an incident": {
        "incident": (
            "flashblocks.cli.incident",
            "show each conductor's events and actions around the last leader change",
        ),
        "call": ("flashblocks.cli.call", "send an operator's RPC call to chosen components, as to halt the chain"),
        "drop": ("flashblocks.cli.drop", "remove stuck transactions from every pool and stop resending them"),
        "rewind": ("flashblocks.cli.rewind", "discard all blocks after a given one, to recover from a bad block"),
        "restore": ("flashblocks.cli.restore", "make a data directory from a backup"),
        "replace-host": ("flashblocks.cli.replace_host", "replace a permanently lost host of a multi-host cluster"),
    },
    "Work with other programs": {
        "run": ("flashblocks.cli.run", "run one component as a plain process, without Ray"),
        "env": (
            "flashblocks.cli.env",
            "print the environment variables for using Ray's own client and CLI on a cluster",
        ),
        "genesis": ("flashblocks.cli.genesis", "print the genesis of the development chain"),
        "replay": ("flashblocks.cli.replay", "re-execute recorded blocks and compare their hashes"),
    },
}
COMMANDS = {name: command for group in COMMAND_GROUPS.values() for name, command in group.items()}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line *arguments* (default: `sys.argv`) and return the exit status."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    if not words or words[0] in ("-h", "--help", "help"):
        print(overview())
        return 0
    if words[0] == "--version":
        return _version()
    command = words[0]
    rest = words[1:]
    if command not in COMMANDS:
        suggestion = suggest(SYNONYMS.get(command, command), COMMANDS).removesuffix(".")
        print(
            f"flashblocks: unknown command {redact_secrets(command)!r}{suggestion} (see flashblocks --help)",
            file=sys.stderr,
        )
        return 2
    with nullcontext() if command in ENDED_BY_CLOSED_PIPE else tolerating_lost_output():
        return _run_and_report_errors(command, rest)


def _run_and_report_errors(command: str, rest: list[str]) -> int:
    try:
        if command == "up":
            continue_under_init()
        _check_installation(command)
        exit_on_sigterm()
        return _run(command, _expand_option_files(rest))
    except CommandError as error:
        print_notice(f"flashblocks {command}: {error}")
        return error.status
    except ImportError:
        if sys.platform == "linux":
            raise
        print(f"flashblocks {command}: {NEEDS_LINUX}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return INTERRUPTED_STATUS
    except BrokenPipeError:  # the reader of stdout, such as `head`, has exited
        discard(sys.stdout)
        return 0


def overview() -> str:
    """Return the text of ``flashblocks --help``."""
    width = max(len(name) for name in COMMANDS)
    wrapper = textwrap.TextWrapper(HELP_WIDTH, subsequent_indent=" " * (width + 4), break_on_hyphens=False)
    lines = []
    for title, group in COMMAND_GROUPS.items():
        lines += [f"{title}:", *(wrapper.fill(f"  {name:<{width}}  {text}") for name, (_, text) in group.items()), ""]
    return "\n".join(
        [
            "usage: flashblocks COMMAND [options]",
            "",
            "OP Stack Flashblocks with high availability: a flashblock every 200 ms,",
            "none lost when the leader fails.",
            "",
            *lines,
            "Run flashblocks COMMAND --help for its options. Most commands accept --json.",
        ]
    )


def _check_installation(command: str) -> None:
    """Raise `CommandError` if *command* cannot work here. Runs before the command's imports, which could fail first."""
    if command in LINUX_COMMANDS and sys.platform != "linux":
        raise CommandError(NEEDS_LINUX)
    if command in SERVER_COMMANDS:
        from flashblocks.cli.libraries import check_libraries

        check_libraries()


def _expand_option_files(words: Sequence[str], depth: int = OPTION_FILE_DEPTH_MAX) -> list[str]:
    """Replace each `@FILE` argument with the arguments in that file, which uses shell syntax on any number of lines."""
    found: list[str] = []
    for word in words:
        if word[:1] != "@" or not word[1:] or not depth:
            found.append(word)
            continue
        from flashblocks.wire.files import read_text

        try:
            text = read_text(word[1:], OPTION_FILE_CHARACTERS_MAX).replace("\\\n", "")
            text = _QUOTED_OR_COMMENT.sub(lambda match: match[1] or "", text)
            found += _expand_option_files(shlex.split(text), depth - 1)
        except OSError as error:
            raise CommandError(f"{word}: {error.strerror}", 2) from None
        except ValueError as error:
            raise CommandError(f"{word}: {str(error).removeprefix(f'{word[1:]}: ')}", 2) from None
    return found


def _run(command: str, arguments: list[str]) -> int:
    for name, value in list(os.environ.items()):
        if name.startswith(("RAY_", "OTEL_")) and is_service_variable(name, value):  # not a setting of these libraries
            del os.environ[name]
    if "RAY_AUTH_TOKEN_PATH" in os.environ:  # possibly from `flashblocks env`
        from flashblocks.actors.local.ray_access import forget_local_access

        forget_local_access(os.environ)
    module_name, summary = COMMANDS[command]
    module = importlib.import_module(module_name)
    try:
        if hasattr(module, "app"):  # the module parses its own subcommands
            return int(module.app(arguments) or 0)
        parser = ArgumentParser(prog=f"flashblocks {command}", description=summary, formatter_class=HelpFormatter)
        module.configure(parser, arguments)
        return int(module.run(parser.parse_args(arguments)))
    except OSError as error:
        from flashblocks.actors.component.start_directory import current_directory

        if isinstance(error, FileNotFoundError) and not os.path.isabs(error.filename or "") and not current_directory():
            raise CommandError("the current directory was deleted; change to another one, and try again") from None
        if error.filename is None:
            raise
        raise CommandError(f"{error.filename}: {error.strerror}") from None
    except UnicodeEncodeError as error:
        raise CommandError(f"{error.object!a} is not valid {error.encoding}") from None


def _version() -> int:
    from flashblocks._version import package_version

    print(package_version())
    return 0


if __name__ == "__main__":
    sys.exit(main())
