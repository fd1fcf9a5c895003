"""The drills of `flashblocks rotate-secrets`, which also check that the old secrets no longer work."""

from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.drills.commands import OperationFault
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.faults.fault_points import uses_external_binary
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.target import DrillError, DrillTarget, remote_hosts_skip_reason
from flashblocks.wire.keys import keys_of

ENGINE_SERVERS = ("rollup-boost", "builder", "fallback-el")
RESPONSE_S_MAX = 10.0


class SecretRotation(OperationFault):
    """Rotate the cluster's secrets. Afterwards every Engine API must reject the old JWT secret."""

    def __init__(self, target: DrillTarget, kill_leader_at: str = "") -> None:
        super().__init__(target, ["rotate-secrets"], kill_leader_at)
        self._old_jwt = b""
        self._old_authorities: set[str] = set()

    async def inject(self) -> None:
        """Note the secrets in use, and start the command."""
        self._old_jwt = self._current_jwt()
        self._old_authorities = await self._raft_authorities()
        await super().inject()

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the cluster is healthy. Raises DrillError if an old secret is still in use."""
        events = await super().recovered(run)
        if self._old_authorities & await self._raft_authorities():
            raise DrillError("a conductor still uses a certificate of the old Raft password")
        for group in self._target.groups():
            for component in ENGINE_SERVERS:
                url = group.actors[component].engine
                if await _accepts(url, self._old_jwt) or not await _accepts(url, self._current_jwt()):
                    raise DrillError(f"{group.name}/{component} does not accept exactly the new JWT secret")
        return events

    def _current_jwt(self) -> bytes:
        secret = self._target.secret()
        assert secret is not None, "checked by the precondition"
        return keys_of(secret).current

    async def _raft_authorities(self) -> set[str]:
        statuses = [await self._target.conductor_status(group) for group in self._target.groups()]
        return {status.raft.certificate_authority for status in statuses if status is not None}


async def _accepts(url: str, key: bytes) -> bool:
    client = RpcClient(url, jwt_secret=key, timeout_s=RESPONSE_S_MAX)
    try:
        await client.call("engine_exchangeCapabilities", [])
    except RpcRejected:
        return False
    except RpcNoResponse as error:
        raise DrillError(f"cannot check the JWT secret at {url}: {error}") from None
    finally:
        await client.close()
    return True


def _skip_reason(target: DrillTarget) -> str | None:
    if any(uses_external_binary(target, component) for component in GROUP_COMPONENTS):
        return "a group runs an external binary, which cannot follow a rotation"
    return "this user cannot read the cluster's JWT secret" if target.secret() is None else None


def rotation_drills() -> list[Drill]:
    """Return the drills of `flashblocks rotate-secrets`."""
    preconditions = (remote_hosts_skip_reason, _skip_reason)
    return [
        Drill(
            name="rotate-secrets",
            title="replace the JWT secret and the Raft password; the old ones must be rejected",
            row="operation: secret rotation",
            fault=lambda context: SecretRotation(context.target),
            expect=StreamExpectation.UNAFFECTED,
            is_irreversible=True,
            preconditions=preconditions,
        ),
        Drill(
            name="rotate-secrets-leader-killed",
            title="SIGKILL the leader's conductor halfway through a rotation of the secrets, which must still finish",
            row="operation: secret rotation",
            fault=lambda context: SecretRotation(context.target, kill_leader_at="2/3"),
            expect=StreamExpectation.UNAFFECTED,
            is_irreversible=True,
            preconditions=preconditions,
        ),
    ]
