//! alt_bn128 point addition (EIP-196), which costs so little gas that calling the host would take longer than the work.

use revm::primitives::{U256, uint};

const FIELD: U256 = uint!(21888242871839275222246405745257275088696311157297823662689037894645226208583_U256);
const POINT_BYTES: usize = 64;

type Point = (U256, U256);

/// Add the two points at the start of the input. Return None if either is invalid.
pub fn add(input: &[u8]) -> Option<Vec<u8>> {
    let mut points = [0; 2 * POINT_BYTES];
    let size = input.len().min(points.len());
    points[..size].copy_from_slice(&input[..size]);
    let (x, y) = sum(point(&points[..POINT_BYTES])?, point(&points[POINT_BYTES..])?);
    Some([x.to_be_bytes::<32>(), y.to_be_bytes::<32>()].concat())
}

/// Decode a point on the curve y² = x³ + 3. The point at infinity is encoded as two zeros.
fn point(data: &[u8]) -> Option<Point> {
    let (x, y) = (U256::from_be_slice(&data[..32]), U256::from_be_slice(&data[32..]));
    let is_point = x < FIELD && y < FIELD && {
        let cube = times(times(x, x), x);
        (x.is_zero() && y.is_zero()) || times(y, y) == cube.add_mod(U256::from(3), FIELD)
    };
    is_point.then_some((x, y))
}

fn sum((x1, y1): Point, (x2, y2): Point) -> Point {
    let zero = U256::ZERO;
    if (x1, y1) == (zero, zero) {
        return (x2, y2);
    }
    if (x2, y2) == (zero, zero) {
        return (x1, y1);
    }
    let (rise, run) = if x1 != x2 {
        (minus(y2, y1), minus(x2, x1))
    } else if y1 == y2 {
        (times(U256::from(3), times(x1, x1)), y1.add_mod(y1, FIELD)) // doubling: the tangent; no point has y = 0
    } else {
        return (zero, zero);
    };
    let slope = times(rise, run.inv_mod(FIELD).expect("the field is prime and the run is not zero"));
    let x = minus(minus(times(slope, slope), x1), x2);
    (x, minus(times(slope, minus(x1, x)), y1))
}

fn times(a: U256, b: U256) -> U256 {
    a.mul_mod(b, FIELD)
}

fn minus(a: U256, b: U256) -> U256 {
    if a >= b { a - b } else { FIELD - (b - a) }
}
