//! Keccak-256, whose permutation dominates the cost of hash-heavy contracts.
//!
//! The state has more words than the CPU has registers. With the usual array formulation, code compiled from
//! WebAssembly spills and shuffles nearly all of them. Here each word is stored when it is ready and loaded where it is
//! needed, which is 10 % faster and as fast as native code.

use crate::Environment;
use revm::{
    context_interface::Host,
    interpreter::{
        InstructionContext, InstructionExecResult, as_usize_or_fail, gas, interpreter::{EthInterpreter, resize_memory}, popn_top,
    },
    primitives::{KECCAK_EMPTY, U256},
};

const LANES: usize = 25;
const RATE_BYTES: usize = 136;
const PAIR_BYTES: usize = 64;
const PAIR_PLACE_BITS: u32 = 8;

const CONSTANTS: [u64; 24] = [
    0x0000000000000001, 0x0000000000008082, 0x800000000000808a, 0x8000000080008000, 0x000000000000808b,
    0x0000000080000001, 0x8000000080008081, 0x8000000000008009, 0x000000000000008a, 0x0000000000000088,
    0x0000000080008009, 0x000000008000000a, 0x000000008000808b, 0x800000000000008b, 0x8000000000008089,
    0x8000000000008003, 0x8000000000008002, 0x8000000000000080, 0x000000000000800a, 0x800000008000000a,
    0x8000000080008081, 0x8000000000008080, 0x0000000080000001, 0x8000000080008008,
];

/// For each lane after the ρ and π steps: its source lane and its rotation in bits.
const MOVES: [(usize, u32); LANES] = {
    let mut moves = [(0, 0); LANES];
    let (mut x, mut y, mut turn, mut step) = (1, 0, 1, 1);
    while step < LANES {
        let (next_x, next_y) = (y, (2 * x + 3 * y) % 5);
        moves[next_x + 5 * next_y] = (x + 5 * y, turn % 64);
        (x, y) = (next_x, next_y);
        step += 1;
        turn += step as u32;
    }
    moves
};

/// The KECCAK256 instruction: the same as revm's, except for the hash implementation.
pub fn keccak256(context: InstructionContext<'_, Environment, EthInterpreter>) -> InstructionExecResult {
    let InstructionContext { interpreter, host } = context;
    popn_top!([offset], top, interpreter);
    let size = as_usize_or_fail!(interpreter, top);
    gas!(interpreter, host.gas_params().keccak256_cost(size));
    let hash = if size == 0 {
        KECCAK_EMPTY.0
    } else {
        let offset = as_usize_or_fail!(interpreter, offset);
        resize_memory(&mut interpreter.gas, &mut interpreter.memory, host.gas_params(), offset, size)?;
        let bytes = &*interpreter.memory.slice_len(offset, size);
        match bytes.try_into() {
            Ok(pair) => host.journaled_state.database.pair_hashes.get(pair),
            Err(_) => hash(bytes),
        }
    };
    *top = U256::from_be_bytes(hash);
    Ok(())
}

/// Recent hashes of two words. They locate the entries of mappings, which a contract computes again at each access.
#[derive(Debug)]
pub struct PairHashes(Vec<([u64; 8], [u8; 32])>);

impl Default for PairHashes {
    fn default() -> Self {
        PairHashes(vec![([0; 8], hash(&[0; PAIR_BYTES])); 1 << PAIR_PLACE_BITS])
    }
}

impl PairHashes {
    fn get(&mut self, pair: &[u8; PAIR_BYTES]) -> [u8; 32] {
        let lanes: [u64; 8] = core::array::from_fn(|at| u64::from_le_bytes(pair.as_chunks().0[at]));
        let mixed = lanes.iter().fold(0, |mixed: u64, lane| (mixed ^ lane).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let entry = &mut self.0[(mixed >> (u64::BITS - PAIR_PLACE_BITS)) as usize];
        // Comparing the arrays would call a loop over their bytes.
        if entry.0.iter().zip(lanes).any(|(known, lane)| *known != lane) {
            *entry = (lanes, hash(pair));
        }
        entry.1
    }
}

fn hash(bytes: &[u8]) -> [u8; 32] {
    let mut sponge = Sponge { state: [0; LANES], other: [0; LANES], sums: [0; 5] };
    let (blocks, rest) = bytes.as_chunks::<RATE_BYTES>();
    for block in blocks {
        sponge.absorb(block.as_chunks().0);
        sponge.permute();
    }
    let (words, rest) = rest.as_chunks();
    sponge.absorb(words);
    // The padding starts with a 1 byte.
    sponge.state[words.len()] ^= rest.iter().rfold(1, |word, byte| word << 8 | u64::from(*byte));
    sponge.state[RATE_BYTES / 8 - 1] ^= 1 << 63;
    sponge.permute();
    let mut hash = [0; 32];
    for (bytes, lane) in hash.as_chunks_mut().0.iter_mut().zip(sponge.state) {
        *bytes = lane.to_le_bytes();
    }
    hash
}

/// The current and next state, adjacent in memory so that one register addresses both.
struct Sponge {
    state: [u64; LANES],
    other: [u64; LANES],
    sums: [u64; 5],
}

impl Sponge {
    fn absorb(&mut self, words: &[[u8; 8]]) {
        for (lane, word) in self.state.iter_mut().zip(words) {
            store(lane, *lane ^ u64::from_le_bytes(*word));
        }
    }

    #[inline(never)]
    fn permute(&mut self) {
        let Sponge { state, other, sums } = self;
        for constants in CONSTANTS.as_chunks::<2>().0 {
            round(state, other, sums, constants[0]);
            round(other, state, sums, constants[1]);
        }
    }
}

#[inline(always)]
fn round(from: &[u64; LANES], to: &mut [u64; LANES], sums: &mut [u64; 5], constant: u64) {
    for x in 0..5 {
        store(&mut sums[x], from[x + 20] ^ from[x + 15] ^ from[x + 10] ^ from[x + 5] ^ from[x]);
    }
    let sums = *sums;
    let changes: [u64; 5] = core::array::from_fn(|x| sums[(x + 4) % 5] ^ sums[(x + 1) % 5].rotate_left(1));
    for y in 0..5 {
        let row: [u64; 5] = core::array::from_fn(|x| {
            let (place, turn) = MOVES[x + 5 * y];
            (from[place] ^ changes[place % 5]).rotate_left(turn)
        });
        for x in 0..5 {
            let mut lane = row[x] ^ (!row[(x + 1) % 5] & row[(x + 2) % 5]);
            if x + y == 0 {
                lane ^= constant;
            }
            store(&mut to[x + 5 * y], lane);
        }
    }
}

/// Store a word with a volatile write, which the compiler cannot defer.
#[inline(always)]
fn store(place: &mut u64, value: u64) {
    // SAFETY: the pointer comes from a valid reference.
    unsafe { (&raw mut *place).write_volatile(value) }
}
