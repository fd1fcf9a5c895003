"""Replace the JWT secret and the Raft password while the chain runs.

All components first accept the new secrets, then use them, then reject the old ones. Nothing restarts. If the command
is interrupted, the cluster keeps working, and running the command again finishes the rotation.
"""

import argparse
from typing import Any

from flashblocks.actors.cluster.plan import JWT_FILE, RAFT_PASSWORD_FILE
from flashblocks.cli.operation import add_operation_options, run_operation
from flashblocks.cli.output import CommandError

SECRET_FILES = {"jwt": JWT_FILE, "raft": RAFT_PASSWORD_FILE}


def configure(parser: argparse.ArgumentParser, _arguments: object) -> None:
    """Add the command's options to *parser*."""
    parser.add_argument("--only", choices=SECRET_FILES, help="rotate only this secret (default: both)")
    parser.add_argument(
        "--new-jwt-secret", metavar="FILE", help="file with the JWT secret to switch to (default: a random one)"
    )
    add_operation_options(parser)


def run(options: argparse.Namespace) -> int:
    """Rotate the secrets and return the exit status."""
    from flashblocks.actors.operations.secret_rotation import rotate_secrets

    if options.new_jwt_secret == "":
        raise CommandError("--new-jwt-secret: the path is empty", 2)
    names = [SECRET_FILES[options.only]] if options.only else list(SECRET_FILES.values())
    return run_operation(
        options, "rotate-secrets", lambda cluster: rotate_secrets(cluster, names, _read_new_jwt(options)), _describe
    )


def _read_new_jwt(options: argparse.Namespace) -> bytes | None:
    from flashblocks.actors.component.chain_files import read_jwt_secret
    from flashblocks.wire.keys import keys_of

    if options.new_jwt_secret and options.only == "raft":
        raise CommandError("--new-jwt-secret cannot be used with --only raft")
    try:
        secret = read_jwt_secret(options.new_jwt_secret or "")
    except (OSError, ValueError) as error:
        raise CommandError(f"--new-jwt-secret: {error}") from None
    return None if secret is None else keys_of(secret).current


def _describe(result: dict[str, Any]) -> str:
    text = f"rotated {' and '.join(result['rotated'])}; the old secrets are rejected"
    if JWT_FILE in result["rotated"]:
        text += f"\nprograms with their own copy of the JWT secret need the new one: {result['jwt_secret']}"
    return text
