"""Ray's TLS on one host: the recorded mode, the credentials, and the variables that follow from them.

The head records the cluster's mode. It is TLS, unless the cluster is already running without. A worker asks the head
at every start of Ray, and never goes back from TLS to plain with the same head. A user who sets ``RAY_USE_TLS`` keeps
that choice and their own certificates.
"""

import shlex
import ssl
from collections.abc import Mapping
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.ray_environment import read_token
from flashblocks.actors.cluster.ray_nodes import (
    TLS_VARIABLE,
    credentials_path,
    tls_variables,
    watched_addresses,
    without_generated_tls,
)
from flashblocks.actors.hosts.host_addresses import resolve
from flashblocks.actors.hosts.ray_probe import Mode, probe_server, verify_server
from flashblocks.wire.durable import make_directory, write_file


class RayTlsError(OSError):
    """Ray cannot start in the cluster's mode. The message says what to do."""


class ModeRecord(msgspec.Struct, frozen=True):
    """The mode in which a node starts."""

    mode: Mode
    head: str = ""  # on a worker, the head from which it has learnt the mode


class NodeTls:
    """The TLS files of the Ray node at one address of this host."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.credentials = credentials_path(address)
        self._record = self.credentials.with_suffix(".json")
        self._shell_file = self.credentials.with_name("variables.sh")  # cluster-setup.sh makes every shell read it

    def read_mode(self) -> Mode | None:
        """Return the recorded mode, or None if there is none."""
        record = self._read_record()
        return None if record is None else record.mode

    def record_mode(self, mode: Mode, head: str = "") -> None:
        """Record the mode of the node's next starts."""
        if self._read_record() != ModeRecord(mode, head):
            make_directory(self._record.parent)
            write_file(self._record, msgspec.json.encode(ModeRecord(mode, head)), private=True)

    def prepare_start(self, environment: Mapping[str, str], head: str) -> dict[str, str]:
        """Write the files for a start of Ray, and return *environment* with the variables of the cluster's mode.

        Args:
            head: ``HOST:PORT`` of the head that a worker joins; empty on the head.

        Raises:
            OSError: If the head does not respond or has lost its TLS, or if there is no token.
        """
        found = without_generated_tls(environment)
        if TLS_VARIABLE in found:
            self._record.unlink(missing_ok=True)
        elif head:
            self._follow(head)
        if self.read_mode() is not Mode.TLS:
            self.credentials.unlink(missing_ok=True)
            self._shell_file.unlink(missing_ok=True)
            return found
        from flashblocks.actors.hosts.ray_certificates import issue_credentials  # slow to import

        # A driver with these credentials may join any node of this host.
        self._write(self.credentials, issue_credentials(read_token(found), (self._address, *watched_addresses())))
        variables = tls_variables(self.credentials)
        exported = " ".join(f"{name}={shlex.quote(value)}" for name, value in variables.items())
        self._write(self._shell_file, f'[ -n "${{{TLS_VARIABLE}-}}" ] || export {exported}\n'.encode())
        return found | variables

    def verify_head(self, head: str) -> str:
        """Return the address at which the head's certificate is valid: *head*, or else the IP address of that name.

        Raises:
            OSError: If the head does not respond, or is not this cluster's.
        """
        if self.read_mode() is not Mode.TLS:
            return head
        for address in dict.fromkeys((head, resolve(head))):
            try:
                verify_server(address, self.credentials)
                return address
            except ssl.SSLCertVerificationError as error:
                reason = error.verify_message.rstrip(".")
        raise RayTlsError(
            f"cannot verify the Ray head at {head} ({reason}); check that this host has the head's token, and that "
            "the head's certificate names that address; see docs/reference/security.md#rays-tls"
        )

    def _follow(self, head: str) -> None:
        mode = probe_server(head)
        if mode is None:
            raise RayTlsError(f"the Ray head at {head} is not responding")
        if mode is Mode.PLAIN and self._read_record() == ModeRecord(Mode.TLS, head):
            raise RayTlsError(
                f"the Ray head at {head} no longer uses TLS, so the token would be sent in clear text; "
                f"if that is intended, delete {self._record}"
            )
        self.record_mode(mode, head)

    def _read_record(self) -> ModeRecord | None:
        try:
            return msgspec.json.decode(self._record.read_bytes(), type=ModeRecord)
        except FileNotFoundError, msgspec.DecodeError:
            return None

    @staticmethod
    def _write(path: Path, content: bytes) -> None:
        try:
            write_file(path, content, private=True)
        except OSError:
            if not path.exists():  # a full disk must not keep Ray from being restarted
                raise
