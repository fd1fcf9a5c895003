//! The precompiles whose native wheels exist only for x86_64. The host, `portable.py`, checks sizes and charges gas.
//!
//! The host writes the input to the buffer and calls an operation. That replaces the input with a status byte, followed
//! by the output or an error message, and returns their pointer (upper 32 bits) and length (lower 32 bits).

mod bn254;

use std::sync::Mutex;

const STATUS_OK: u8 = 0;
const STATUS_INVALID: u8 = 1;

static BUFFER: Mutex<Vec<u8>> = Mutex::new(Vec::new());

type Result<T> = std::result::Result<T, &'static str>;

/// Resize the buffer for an input of exactly `size` bytes, and return its address.
#[unsafe(no_mangle)]
pub extern "C" fn reserve_input(size: usize) -> *mut u8 {
    let mut buffer = BUFFER.lock().unwrap();
    buffer.resize(size, 0);
    buffer.as_mut_ptr()
}

#[unsafe(no_mangle)]
pub extern "C" fn bn254_add() -> u64 {
    run(bn254::add)
}

#[unsafe(no_mangle)]
pub extern "C" fn bn254_multiply() -> u64 {
    run(bn254::multiply)
}

#[unsafe(no_mangle)]
pub extern "C" fn bn254_pairing() -> u64 {
    run(bn254::pairing)
}

#[unsafe(no_mangle)]
pub extern "C" fn blake2f() -> u64 {
    run(|input| {
        let word = |index: usize| u64::from_le_bytes(input[4 + 8 * index..][..8].try_into().unwrap());
        let rounds = u32::from_be_bytes(input[..4].try_into().unwrap());
        let mut state = std::array::from_fn(word);
        let message = std::array::from_fn(|index| word(8 + index));
        revm::precompile::blake2::compress(rounds, &mut state, &message, &[word(24), word(25)], input[212] == 1);
        Ok(state.map(u64::to_le_bytes).concat())
    })
}

fn run(operation: fn(&[u8]) -> Result<Vec<u8>>) -> u64 {
    let mut buffer = BUFFER.lock().unwrap();
    *buffer = match operation(&buffer) {
        Ok(output) => [&[STATUS_OK], output.as_slice()].concat(),
        Err(message) => [&[STATUS_INVALID], message.as_bytes()].concat(),
    };
    (buffer.as_ptr() as u64) << 32 | buffer.len() as u64
}
