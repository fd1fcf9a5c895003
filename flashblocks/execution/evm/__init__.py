"""The EVM: revm compiled to WebAssembly, a py-evm interpreter as the second engine, and the precompiles.

`backend` selects the engine, `revm_host` and `engine/` are revm, and `frame` is the interpreter.

A call into revm is one message with the accounts that it is certain to read; other state is requested on demand.
Hashes, copies, BLAKE2F and bn254 addition are in the module. The other precompiles are native wheels, which are loaded
at startup. `portable` replaces those that exist only for x86_64, for both engines.

Machine code is compiled once per CPU type, cached with a checksum in `~/.cache/flashblocks`, and shared between
processes. A damaged file is rebuilt. Between calls, a process keeps at most 40 MiB of revm's memory.
"""
