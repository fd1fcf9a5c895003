"""Lightweight versions of the objects that py-evm creates for every frame: gas meter, stack and code stream."""

from collections.abc import Callable

from eth.exceptions import OutOfGas
from eth.vm.code_stream import CodeStream
from eth.vm.gas_meter import GasMeter
from eth.vm.stack import Stack

from flashblocks.execution.state.code import Code


class LightGasMeter(GasMeter):  # type: ignore[misc]
    """py-evm's gas meter without validation and logging."""

    def __init__(self, gas: int) -> None:
        self.start_gas = gas
        self.gas_remaining = gas
        self.gas_refunded = 0

    def consume_gas(self, amount: int, reason: str) -> None:
        """Charge gas, or raise OutOfGas."""
        if amount > self.gas_remaining:
            raise OutOfGas(reason)
        self.gas_remaining -= amount

    def return_gas(self, amount: int) -> None:
        """Return the gas that a child call did not use."""
        self.gas_remaining += amount

    def refund_gas(self, amount: int) -> None:
        """Add to the refund counter (may be negative, EIP-2200)."""
        self.gas_refunded += amount


class LightStack(Stack):  # type: ignore[misc]
    """py-evm's stack without the methods that it binds per instance; most frames use only the list."""

    def __init__(self) -> None:
        self.values: list[int | bytes] = []

    def __len__(self) -> int:
        return len(self.values)

    @property
    def _append(self) -> Callable[[int | bytes], None]:
        return self.values.append

    @property
    def _pop(self) -> Callable[[], int | bytes]:
        return self.values.pop


class AnalysedCodeStream(CodeStream):  # type: ignore[misc]
    """py-evm's code stream, using the jump destinations cached on `Code` instead of analysing the code per frame."""

    def __init__(self, code: Code) -> None:
        self.program_counter = 0
        self._raw_code_bytes = code.raw
        self._length_cache = len(code.raw)
        self._code = code

    def is_valid_opcode(self, position: int) -> bool:
        """Return whether `position` is a valid jump destination. py-evm calls this only for jump targets."""
        valid = self._code.jump_destinations
        return position < len(valid) and valid[position] == 1
