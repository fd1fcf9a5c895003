"""Why the code that a creation returned cannot be deployed, in geth's words."""

CODE_SIZE_LIMIT_BYTES = 24_576  # EIP-170
CODE_STORAGE_ERROR = "contract creation code storage out of gas"


def rejected_code_text(code: bytes) -> str:
    """Return geth's message for a creation whose initcode returned `code`, which could not be deployed."""
    if len(code) > CODE_SIZE_LIMIT_BYTES:
        return f"max code size exceeded: code size {len(code)} limit {CODE_SIZE_LIMIT_BYTES}"
    return "invalid code: must not begin with 0xef" if code.startswith(b"\xef") else CODE_STORAGE_ERROR
