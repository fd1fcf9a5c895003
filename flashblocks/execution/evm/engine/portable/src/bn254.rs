//! alt_bn128 operations (EIP-196, EIP-197), using arkworks. Traces show the errors, so they match those of `bn254.py`.

use crate::Result;
use ark_bn254::{Bn254, Fq, Fq2, Fq12, Fr, G1Affine, G1Projective, G2Affine};
use ark_ec::{
    AffineRepr, CurveGroup,
    pairing::{MillerLoopOutput, Pairing},
};
use ark_ff::{BigInt, BigInteger, One, PrimeField};
use revm::primitives::U256;

const FIELD_BYTES: usize = 32;
const G1_BYTES: usize = 64;
const PAIR_BYTES: usize = 192;
/// A pair needs 24 KiB during its Miller loop, and WebAssembly memory never shrinks.
const PAIRS_PER_LOOP: usize = 4;

/// Add the two G1 points in 128 bytes of input.
pub fn add(input: &[u8]) -> Result<Vec<u8>> {
    Ok(encode_g1(decode_g1(input)? + decode_g1(&input[G1_BYTES..])?))
}

/// Multiply the G1 point in the first 64 bytes of input by the scalar in the next 32.
pub fn multiply(input: &[u8]) -> Result<Vec<u8>> {
    Ok(encode_g1(decode_g1(input)?.into_group() * Fr::from_be_bytes_mod_order(&input[G1_BYTES..])))
}

/// Return a word that says whether the product of the pairings of all (G1, G2) pairs in the input is one.
pub fn pairing(input: &[u8]) -> Result<Vec<u8>> {
    let mut product = Fq12::one();
    for pairs in input.chunks(PAIRS_PER_LOOP * PAIR_BYTES) {
        let decoded = pairs.chunks(PAIR_BYTES).map(|pair| Ok((decode_g1(pair)?, decode_g2(&pair[G1_BYTES..])?)));
        let (left, right): (Vec<_>, Vec<_>) = decoded.collect::<Result<_>>()?;
        product *= Bn254::multi_miller_loop(left, right).0;
    }
    let is_one = Bn254::final_exponentiation(MillerLoopOutput(product)).is_some_and(|result| result.0.is_one());
    Ok(U256::from(is_one).to_be_bytes_vec())
}

fn coordinate(data: &[u8], index: usize) -> Result<Fq> {
    let number = U256::from_be_slice(&data[index * FIELD_BYTES..][..FIELD_BYTES]);
    Fq::from_bigint(BigInt(number.into_limbs())).ok_or("coordinate is not a field element")
}

/// Decode a point. In both groups, arkworks represents infinity as the precompiles do: all coordinates are zero.
fn decode_g1(data: &[u8]) -> Result<G1Affine> {
    let point = G1Affine::new_unchecked(coordinate(data, 0)?, coordinate(data, 1)?);
    point.is_on_curve().then_some(point).ok_or("point is not on the curve")
}

/// Decode a point whose coordinates have the imaginary part first.
fn decode_g2(data: &[u8]) -> Result<G2Affine> {
    let x = Fq2::new(coordinate(data, 1)?, coordinate(data, 0)?);
    let y = Fq2::new(coordinate(data, 3)?, coordinate(data, 2)?);
    let point = G2Affine::new_unchecked(x, y);
    let is_valid = point.is_on_curve() && point.is_in_correct_subgroup_assuming_on_curve();
    is_valid.then_some(point).ok_or("point is not in the subgroup")
}

fn encode_g1(point: G1Projective) -> Vec<u8> {
    let (x, y) = point.into_affine().xy().unwrap_or_default();
    [x, y].map(|number| number.into_bigint().to_bytes_be()).concat()
}
