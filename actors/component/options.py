"""Annotated types for the settings that most components share; each description is the option's help text."""

from typing import Annotated

from msgspec import Meta

Name = Annotated[str, Meta(description="Name of this instance in logs, traces and status output")]
Group = Annotated[int, Meta(description="Index of the sequencer group or replica, used to label the logs")]
Host = Annotated[str, Meta(description="IP address to listen on; :: is every IPv4 and IPv6 address")]
DataDir = Annotated[str, Meta(description="Directory for this component's stored data and traces")]
LogLevel = Annotated[str, Meta(description="Lowest level to log: debug, info, warning or error")]
GenesisPath = Annotated[str, Meta(description="Path to the chain's genesis file")]
OptionalGenesisPath = Annotated[
    str, Meta(description="Path to the chain's genesis file or rollup.json, to refuse peers of another chain")
]
BlockTimeS = Annotated[int, Meta(description="Time between blocks, in seconds")]
FlashblockTimeMs = Annotated[int, Meta(description="Time between flashblocks, in milliseconds")]
KeepBlocks = Annotated[
    int, Meta(ge=0, description="Delete the finalized blocks that are more than this many behind the head; 0 keeps all")
]
CALL_WAIT_S_DEFAULT = 600.0
CallWaitS = Annotated[
    float,
    Meta(
        gt=0,
        description="Seconds that an expensive read may wait in the queue before it is rejected; a read "
        "whose client has disconnected leaves the queue at once",
    ),
]
