"""Rotation of the JWT secret and the Raft password while the chain runs.

Every host enters a phase, and its processes have had time to follow, before any host enters the next. The phase is
read from the secrets' files, so a second run finishes an interrupted rotation.
"""

import asyncio
import secrets
from collections.abc import Collection
from functools import partial
from typing import Any

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.plan import JWT_FILE, RAFT_PASSWORD_FILE
from flashblocks.actors.cluster.quorum import read_voters
from flashblocks.actors.cluster.storage.data_directory import SECRET_BYTES
from flashblocks.actors.cluster.storage.stored_secrets import Files, Phase, StoredSecret, without_secrets
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.actors.operations.health import check_quorum, wait_until
from flashblocks.wire.durable import write_file
from flashblocks.wire.jwt import read_secret

SETTLE_S = 2.0
"""Time for every process to reread the files, finish its requests, and renew or close its connections."""
LINKS_S_MAX = 60.0
PHASE_DESCRIPTIONS = {
    Phase.ACCEPT_NEW: "accepting the new secrets as well as the old",
    Phase.USE_NEW: "switching to the new secrets",
    Phase.REJECT_OLD: "rejecting the old secrets",
}


async def rotate_secrets(cluster: ManagedCluster, names: Collection[str], new_jwt: bytes | None) -> dict[str, Any]:
    """Rotate the secrets with these file *names*, and return what was done.

    Args:
        new_jwt: The JWT secret to switch to; None generates one.

    Raises:
        ClusterError: If the rotation is refused or cannot go on. The cluster keeps working in the phase it reached.
    """
    files, external = await cluster.ask_manager("read-secrets")
    if JWT_FILE in names and external:
        raise ClusterError(
            f"external binaries read the JWT secret only at startup ({', '.join(external)}); pass --only raft, or "
            f"stop the cluster, delete {JWT_FILE} and start it again"
        )
    await check_quorum(cluster)
    stored = {name: StoredSecret.from_files(files, name) for name in names}
    resumed = any(secret.phase is not Phase.REJECT_OLD for secret in stored.values())
    if resumed:
        cluster.progress("continuing an interrupted rotation")
    rotating = {name: _begin(secret, new_jwt if name == JWT_FILE else None) for name, secret in stored.items()}
    for phase in Phase:
        rotating = {name: secret.advanced() if secret.phase < phase else secret for name, secret in rotating.items()}
        if any(secret.phase is phase for secret in rotating.values()):
            cluster.progress(f"{phase}/{len(Phase)}: {PHASE_DESCRIPTIONS[phase]}")
            changed = {file: content for name in names for file, content in rotating[name].to_files(name).items()}
            await _enter_phase(cluster, without_secrets(files, names) | changed)
    return {"rotated": list(names), "resumed": resumed, "jwt_secret": cluster.endpoints().jwt_secret}


def _begin(secret: StoredSecret, wanted: bytes | None) -> StoredSecret:
    """Return *secret* in the first phase of a rotation to *wanted*, unless it is further already."""
    if wanted is not None and wanted == read_secret((secret.next or secret.current).decode(errors="replace")):
        return secret
    if secret.phase is Phase.REJECT_OLD:
        return secret._replace(next=(wanted or secrets.token_bytes(SECRET_BYTES)).hex().encode())
    if wanted is not None:
        raise ClusterError("a rotation to another JWT secret was interrupted; first finish it without --new-jwt-secret")
    return secret


async def _enter_phase(cluster: ManagedCluster, files: Files) -> None:
    await cluster.ask_manager("write-secrets", files=files)
    await cluster.reload_secret()
    own_copy = cluster.directory.path / JWT_FILE  # on the machine that started a multi-host cluster
    if own_copy.exists():
        write_file(own_copy, files[JWT_FILE], private=True)
    await asyncio.sleep(SETTLE_S)
    is_rotating_raft = StoredSecret.from_files(files, RAFT_PASSWORD_FILE).phase is Phase.USE_NEW
    await wait_until(cluster, "Raft", partial(_raft_problem, cluster, is_rotating_raft), LINKS_S_MAX)


async def _raft_problem(cluster: ManagedCluster, needs_new_links: bool) -> str:
    """Return why the next phase could cost the quorum, or "". A member that is down starts with the new files."""
    try:
        await check_quorum(cluster)
    except ClusterError as error:
        return str(error)
    if not needs_new_links:
        return ""
    groups = cluster.groups()
    # An unfinished `scale` leaves groups that are no members, and that do not renew their links to each other.
    voters = await read_voters(cluster, groups)
    ignored = {group.name for group in groups} - voters if voters else set()
    members = (group for group in groups if group.name not in ignored)
    for status in filter(None, await asyncio.gather(*map(cluster.conductor_status, members))):
        if outdated := sorted(set(status.raft.outdated_links) - ignored):
            return f"the links of {status.name} to {', '.join(outdated)} still use an old certificate"
    return ""
