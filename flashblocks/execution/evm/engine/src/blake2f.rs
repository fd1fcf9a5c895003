//! BLAKE2b compression (EIP-152, RFC 7693), run in chunks: a call may have millions of rounds, and the host may abort it.
//!
//! Input: rounds (4 bytes), h (8 words), m (16), t (2), final-block flag (1 byte).

use crate::host::{Host, Aborted};

const INPUT_BYTES: usize = 213;
const ROUNDS_BETWEEN_LOOKS: usize = 10_000; // a whole number of SIGMA cycles
const INITIAL: [u64; 8] = [
    0x6a09e667f3bcc908, 0xbb67ae8584caa73b, 0x3c6ef372fe94f82b, 0xa54ff53a5f1d36f1,
    0x510e527fade682d1, 0x9b05688c2b3e6c1f, 0x1f83d9abfb41bd6b, 0x5be0cd19137e2179,
];
const SIGMA: [[usize; 16]; 10] = [
    [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
    [14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3],
    [11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4],
    [7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8],
    [9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13],
    [2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9],
    [12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11],
    [13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10],
    [6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5],
    [10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0],
];

/// Return the gas cost of a call, or None if the input is invalid.
pub fn rounds(input: &[u8]) -> Option<u64> {
    (input.len() == INPUT_BYTES && input[212] <= 1).then(|| u32::from_be_bytes(input[..4].try_into().unwrap()).into())
}

/// Return the new state h. The input must have been validated by `rounds`.
pub fn run(input: &[u8], host: &mut Host) -> Result<Vec<u8>, Aborted> {
    let word = |index: usize| u64::from_le_bytes(input[4 + 8 * index..12 + 8 * index].try_into().unwrap());
    let (h, m): ([u64; 8], [u64; 16]) = (std::array::from_fn(word), std::array::from_fn(|index| word(8 + index)));
    let mut v: [u64; 16] = std::array::from_fn(|index| if index < 8 { h[index] } else { INITIAL[index - 8] });
    v[12] ^= word(24);
    v[13] ^= word(25);
    if input[212] == 1 {
        v[14] = !v[14];
    }
    let rounds = rounds(input).unwrap_or(0) as usize;
    for first in (0..rounds).step_by(ROUNDS_BETWEEN_LOOKS) {
        let left = ROUNDS_BETWEEN_LOOKS.min(rounds - first);
        for _ in 0..left / SIGMA.len() {
            ten_rounds(&mut v, &m, SIGMA.len());
        }
        ten_rounds(&mut v, &m, left % SIGMA.len());
        host.check_deadline()?;
    }
    Ok((0..8).flat_map(|index| (h[index] ^ v[index] ^ v[index + 8]).to_le_bytes()).collect())
}

/// Run the first `count` rounds of one SIGMA cycle, with the permutation indices as constants.
fn ten_rounds(v: &mut [u64; 16], m: &[u64; 16], count: usize) {
    macro_rules! rounds {
        ($($n:literal)*) => { $(
            if count <= $n {
                return;
            }
            round::<$n>(v, m);
        )* };
    }
    rounds!(0 1 2 3 4 5 6 7 8 9);
}

#[inline(always)]
fn round<const N: usize>(v: &mut [u64; 16], m: &[u64; 16]) {
    let s = const { SIGMA[N] };
    mix(v, 0, 4, 8, 12, m[s[0]], m[s[1]]);
    mix(v, 1, 5, 9, 13, m[s[2]], m[s[3]]);
    mix(v, 2, 6, 10, 14, m[s[4]], m[s[5]]);
    mix(v, 3, 7, 11, 15, m[s[6]], m[s[7]]);
    mix(v, 0, 5, 10, 15, m[s[8]], m[s[9]]);
    mix(v, 1, 6, 11, 12, m[s[10]], m[s[11]]);
    mix(v, 2, 7, 8, 13, m[s[12]], m[s[13]]);
    mix(v, 3, 4, 9, 14, m[s[14]], m[s[15]]);
}

#[inline(always)]
fn mix(v: &mut [u64; 16], a: usize, b: usize, c: usize, d: usize, x: u64, y: u64) {
    v[a] = v[a].wrapping_add(v[b]).wrapping_add(x);
    v[d] = (v[d] ^ v[a]).rotate_right(32);
    v[c] = v[c].wrapping_add(v[d]);
    v[b] = (v[b] ^ v[c]).rotate_right(24);
    v[a] = v[a].wrapping_add(v[b]).wrapping_add(y);
    v[d] = (v[d] ^ v[a]).rotate_right(16);
    v[c] = v[c].wrapping_add(v[d]);
    v[b] = (v[b] ^ v[c]).rotate_right(63);
}
