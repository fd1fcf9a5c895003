"""The EVM: revm compiled to WebAssembly, a py-evm interpreter as the second engine, and the precompiles."""
