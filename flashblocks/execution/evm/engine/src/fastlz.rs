//! The FastLZ-compressed size of a transaction, from which Fjord estimates its size on L1.
//!
//! Equivalent to op-geth's `FlzCompressLen` (core/types/rollup_cost.go): LZ77 with an 8192-entry table.

const TABLE_PLACES: usize = 8192;
const WINDOW_BYTES: usize = 0x1fff;
const MARGIN_BYTES: usize = 13;
const MATCH_BYTES_MAX: usize = 262;
const LITERALS_MAX: usize = 32;

pub fn size(data: &[u8]) -> usize {
    let (mut total, mut anchor, mut at) = (0, 0, 2);
    if data.len() < MARGIN_BYTES + 4 {
        return literals(data.len());
    }
    let (limit, triple) = (data.len() - MARGIN_BYTES, |at: usize| {
        u32::from(data[at]) | u32::from(data[at + 1]) << 8 | u32::from(data[at + 2]) << 16
    });
    let place = |at: usize| (triple(at).wrapping_mul(2_654_435_769) >> 19) as usize & (TABLE_PLACES - 1);
    let mut table = [0usize; TABLE_PLACES];
    while at < limit - 1 {
        let earlier = std::mem::replace(&mut table[place(at)], at);
        if at - earlier > WINDOW_BYTES || triple(earlier) != triple(at) {
            at += 1;
            continue;
        }
        total += literals(at - anchor);
        // The first mismatching byte ends the match, but is counted.
        let longest = limit + 9 - (at + 3);
        let same = data[earlier + 3..].iter().zip(&data[at + 3..at + 3 + longest]).take_while(|(a, b)| a == b).count();
        let length = (same + 1).min(longest);
        total += matched(length);
        at += length;
        table[place(at)] = at;
        table[place(at + 1)] = at + 1;
        at += 2;
        anchor = at;
    }
    total + literals(data.len() - anchor)
}

fn literals(count: usize) -> usize {
    count + count.div_ceil(LITERALS_MAX)
}

fn matched(length: usize) -> usize {
    let (runs, rest) = ((length - 1) / MATCH_BYTES_MAX, (length - 1) % MATCH_BYTES_MAX);
    3 * runs + if rest >= 6 { 3 } else { 2 }
}
