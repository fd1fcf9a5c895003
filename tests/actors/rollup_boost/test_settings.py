from pathlib import Path

import pytest

from flashblocks.actors.rollup_boost.settings import Settings, build_core_config, load_secrets
from flashblocks.rollup_boost.selection import BlockSelectionPolicy, ExecutionMode
from flashblocks.wire.jwt import TokenError
from flashblocks.wire.keys import keys_of

A, B, C = (bytes([digit]) * 32 for digit in (1, 2, 3))


def write_secret(directory: Path, name: str, secret: bytes) -> str:
    path = directory / name
    path.write_text("0x" + secret.hex() + "\n")
    return str(path)


def test_shared_secret_is_default_and_can_be_overridden_per_client(tmp_path: Path) -> None:
    common = write_secret(tmp_path, "a", A)
    builder = write_secret(tmp_path, "b", B)
    cases = [
        (Settings(), (None, None, None)),
        (Settings(jwt_secret_path=common), (A, A, A)),
        (Settings(jwt_secret_path=common, builder_jwt_path=builder), (A, A, B)),
        (Settings(jwt_secret_path=common, l2_jwt_token=C.hex()), (A, C, A)),
        (Settings(l2_jwt_token=C.hex(), builder_jwt_path=builder), (C, C, B)),
        (Settings(builder_jwt_path=common, builder_jwt_token=B.hex()), (None, None, B)),
    ]
    for settings, expected in cases:
        found = load_secrets(settings)
        secrets = (found.inbound, found.l2, found.builder)
        assert tuple(secret and keys_of(secret).current for secret in secrets) == expected


def test_rejects_invalid_secret() -> None:
    with pytest.raises(TokenError):
        load_secrets(Settings(l2_jwt_token="0x1234"))


def test_core_config_follows_settings() -> None:
    config = build_core_config(
        Settings(
            execution_mode="dry-run",
            block_selection_policy="gas-used",
            commit_required=False,
            flashblock_time_ms=250,
            max_unsafe_interval_s=4.0,
        )
    )
    assert (config.mode, config.policy, config.commit_required) == (
        ExecutionMode.DRY_RUN,
        BlockSelectionPolicy.GAS_USED,
        False,
    )
    assert (config.flashblock_time_s, config.max_unsafe_interval_s) == (0.25, 4.0)
    with pytest.raises(ValueError, match="perhaps"):
        build_core_config(Settings(execution_mode="perhaps"))
