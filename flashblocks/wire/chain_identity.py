"""What tells one chain from another, on every link between our components and in their data directories.

A component knows its chain id, genesis hash and run id from `--genesis-path`, or else from the `chain.json` two levels
above its data directory. The run id tells apart chains from one genesis, including a restored chain and its original.
Two identities conflict if a field that both know differs, so earlier releases and upstream's programs are accepted.

- JSON-RPC, transaction forwarding: the request has the header `Flashblocks-Chain: ID/HASH/RUN`; a server of another
  chain responds with HTTP 421.
- Frames: the handshake's response has that header; the client drops a server of another chain.
- Raft: the handshake names the chain and the block on which the log begins.
- A component's directory, and `raft/`: the file `chain-identity`, written at the first start; with another chain's, the
  component does not start.

A proxy that knows no genesis follows the chain that most of its upstreams name. Once a majority has named one, it
follows a new genesis, but never another chain id.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from flashblocks.wire.durable import make_directory, write_file

CHAIN_HEADER: Final = "Flashblocks-Chain"
IDENTITY_FILE: Final = "chain-identity"


class ChainIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The facts that a process knows about its chain. An empty field is unknown, and matches anything."""

    chain_id: str = ""
    genesis_hash: str = ""
    run: str = ""
    """The random id in `chain.json`, which differs between two chains that start from the same genesis."""

    def __bool__(self) -> bool:
        return any(msgspec.structs.astuple(self))

    def __str__(self) -> str:
        known = [f"{name.replace('_', ' ')} {value}" for name, value in msgspec.structs.asdict(self).items() if value]
        return ", ".join(known)

    def conflicts_with(self, other: ChainIdentity) -> bool:
        """Return whether the two are known to be different chains."""
        return any(own and theirs and own != theirs for own, theirs in self._pairs(other))

    def completed_by(self, other: ChainIdentity) -> ChainIdentity:
        """Return this identity with its unknown fields taken from `other`."""
        return ChainIdentity(*(own or theirs for own, theirs in self._pairs(other)))

    def _pairs(self, other: ChainIdentity) -> zip[tuple[str, str]]:
        return zip(msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True)

    def encode(self) -> str:
        """Return the text for a header or a file. Later releases may append fields."""
        return "/".join(msgspec.structs.astuple(self))

    @classmethod
    def decode(cls, text: str | None) -> ChainIdentity:
        """Read the result of `encode`. Other programs send nothing, which is an unknown chain."""
        return cls(*(text or "").split("/")[:3])

    @property
    def headers(self) -> dict[str, str]:
        """The HTTP header that names this chain; none if the chain is unknown."""
        return {CHAIN_HEADER: self.encode()} if self else {}


UNKNOWN_CHAIN: Final = ChainIdentity()


class OtherChainData(ValueError):
    """A data directory belongs to another chain."""


def read_directory_identity(directory: Path) -> ChainIdentity:
    """Return the chain of a data directory. It is unknown if an earlier release wrote it, or the file is damaged."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode((directory / IDENTITY_FILE).read_bytes(), type=ChainIdentity)
    return UNKNOWN_CHAIN


def check_directory(directory: Path, chain: ChainIdentity) -> ChainIdentity:
    """Return the chain of a data directory. Raises OtherChainData if that is not `chain`."""
    stored = read_directory_identity(directory)
    if stored.conflicts_with(chain):
        raise OtherChainData(
            f"{directory} holds the data of another chain ({stored}), not of this one ({chain}); "
            "move that directory away, or use another data directory"
        )
    return stored


def claim_directory(directory: Path, chain: ChainIdentity) -> None:
    """Mark a data directory as that of `chain`. Raises OtherChainData, and writes nothing, if it is another's."""
    stored = check_directory(directory, chain)
    if (known := stored.completed_by(chain)) != stored:
        with suppress(OSError):  # a component reports a full disk itself, and the next start tries again
            make_directory(directory)
            write_file(directory / IDENTITY_FILE, msgspec.json.encode(known) + b"\n")
