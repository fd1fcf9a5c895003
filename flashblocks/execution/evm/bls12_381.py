"""BLS12-381 operations for precompiles 0x0a (EIP-4844) and 0x0b to 0x11 (EIP-2537), using py-arkworks.

Points use the precompiles' padded big-endian encoding, and a non-canonical point raises ValueError.
"""

from functools import cache

from py_arkworks_bls12381 import GT, G1Point, G2Point, Scalar

FIELD = 0x1A0111EA397FE69A4B1BA7B6434BACD764774B84F38512BF6730D2A0F6B0F6241EABFFFEB153FFFFB9FEFFFFFFFFAAAB

ORDER = 0x73EDA753299D7D483339D80809A1D80553BDA402FFFE5BFEFFFFFFFF00000001

# The second G2 point of the KZG trusted setup (the secret times the generator), the only one needed to verify.
KZG_SETUP_G2 = bytes.fromhex(
    "b5bfd7dd8cdeb128843bc287230af38926187075cbfbefa81009a2ce615ac53d2914e5870cb452d2afaaab24f3499f72"
    "185cbfee53492714734429b7b38608e23926c911cceceac9a36851477ba4c60b087041de621000edc98edada20c1def2"
)

FIELD_BYTES = 64  # 16 bytes of padding, then a 48-byte number
G1_BYTES = 128
G2_BYTES = 256
SCALAR_BYTES = 32
G1_PAIR_BYTES = G1_BYTES + SCALAR_BYTES
G2_PAIR_BYTES = G2_BYTES + SCALAR_BYTES
PAIRING_BYTES = G1_BYTES + G2_BYTES

# MSM gas discount by number of pairs, in thousandths (EIP-2537). The last entry also applies to larger counts.
G1_DISCOUNTS = (
    1000, 949, 848, 797, 764, 750, 738, 728, 719, 712, 705, 698, 692, 687, 682, 677, 673, 669, 665, 661, 658, 654, 651,
    648, 645, 642, 640, 637, 635, 632, 630, 627, 625, 623, 621, 619, 617, 615, 613, 611, 609, 608, 606, 604, 603, 601,
    599, 598, 596, 595, 593, 592, 591, 589, 588, 586, 585, 584, 582, 581, 580, 579, 577, 576, 575, 574, 573, 572, 570,
    569, 568, 567, 566, 565, 564, 563, 562, 561, 560, 559, 558, 557, 556, 555, 554, 553, 552, 551, 550, 549, 548, 547,
    547, 546, 545, 544, 543, 542, 541, 540, 540, 539, 538, 537, 536, 536, 535, 534, 533, 532, 532, 531, 530, 529, 528,
    528, 527, 526, 525, 525, 524, 523, 522, 522, 521, 520, 520, 519,
)  # fmt: skip
G2_DISCOUNTS = (
    1000, 1000, 923, 884, 855, 832, 812, 796, 782, 770, 759, 749, 740, 732, 724, 717, 711, 704, 699, 693, 688, 683, 679,
    674, 670, 666, 663, 659, 655, 652, 649, 646, 643, 640, 637, 634, 632, 629, 627, 624, 622, 620, 618, 615, 613, 611,
    609, 607, 606, 604, 602, 600, 598, 597, 595, 593, 592, 590, 589, 587, 586, 584, 583, 582, 580, 579, 578, 576, 575,
    574, 573, 571, 570, 569, 568, 567, 566, 565, 563, 562, 561, 560, 559, 558, 557, 556, 555, 554, 553, 552, 552, 551,
    550, 549, 548, 547, 546, 545, 545, 544, 543, 542, 541, 541, 540, 539, 538, 537, 537, 536, 535, 535, 534, 533, 532,
    532, 531, 530, 530, 529, 528, 528, 527, 526, 526, 525, 524, 524,
)  # fmt: skip


def _unpadded(data: bytes) -> bytes:
    """Strip the padding from 64-byte field elements, leaving 48 bytes each."""
    parts = []
    for at in range(0, len(data), FIELD_BYTES):
        if int.from_bytes(data[at : at + FIELD_BYTES], "big") >= FIELD:
            raise ValueError("coordinate is not a field element")
        parts.append(data[at + 16 : at + FIELD_BYTES])
    return b"".join(parts)


def _padded(data: bytes) -> bytes:
    return b"".join([bytes(16) + data[at : at + 48] for at in range(0, len(data), 48)])


def _decode_g1(data: bytes, in_subgroup: bool) -> G1Point:
    point = G1Point.from_xy_bytes_unchecked_be(_unpadded(data))
    if in_subgroup and not point.is_in_subgroup():
        raise ValueError("point is not in the subgroup")
    return point


def _decode_g2(data: bytes, in_subgroup: bool) -> G2Point:
    point = G2Point.from_xy_bytes_unchecked_be(_unpadded(data))
    if in_subgroup and not point.is_in_subgroup():
        raise ValueError("point is not in the subgroup")
    return point


def g1_add(data: bytes) -> bytes:
    """Add two G1 points (256 bytes of input). They need not be in the subgroup."""
    return _padded((_decode_g1(data[:G1_BYTES], False) + _decode_g1(data[G1_BYTES:], False)).to_xy_bytes_be())


def g2_add(data: bytes) -> bytes:
    """Add two G2 points (512 bytes of input). They need not be in the subgroup."""
    return _padded((_decode_g2(data[:G2_BYTES], False) + _decode_g2(data[G2_BYTES:], False)).to_xy_bytes_be())


def g1_msm(data: bytes) -> bytes:
    """Compute a G1 multi-scalar multiplication over (point, scalar) pairs of 160 bytes each."""
    points = []
    scalars = []
    for at in range(0, len(data), G1_PAIR_BYTES):
        points.append(_decode_g1(data[at : at + G1_BYTES], True))
        scalars.append(Scalar.from_be_bytes_mod_order(data[at + G1_BYTES : at + G1_PAIR_BYTES]))
    return _padded(G1Point.multiexp_unchecked(points, scalars).to_xy_bytes_be())


def g2_msm(data: bytes) -> bytes:
    """Compute a G2 multi-scalar multiplication over (point, scalar) pairs of 288 bytes each."""
    points = []
    scalars = []
    for at in range(0, len(data), G2_PAIR_BYTES):
        points.append(_decode_g2(data[at : at + G2_BYTES], True))
        scalars.append(Scalar.from_be_bytes_mod_order(data[at + G2_BYTES : at + G2_PAIR_BYTES]))
    return _padded(G2Point.multiexp_unchecked(points, scalars).to_xy_bytes_be())


def pairing_is_one(data: bytes) -> bool:
    """Return whether the product of the pairings of all (G1, G2) pairs in `data` (384 bytes each) is one."""
    left = []
    right = []
    for at in range(0, len(data), PAIRING_BYTES):
        left.append(_decode_g1(data[at : at + G1_BYTES], True))
        right.append(_decode_g2(data[at + G1_BYTES : at + PAIRING_BYTES], True))
    return GT.pairing_check(left, right)


def map_to_g1(data: bytes) -> bytes:
    """Map a field element (64 bytes) to a G1 point."""
    return _padded(G1Point.map_from_fp_be(_unpadded(data)).to_xy_bytes_be())


def map_to_g2(data: bytes) -> bytes:
    """Map a pair of field elements (128 bytes) to a G2 point."""
    return _padded(G2Point.map_from_fp2_be(_unpadded(data)).to_xy_bytes_be())


@cache
def _kzg_setup_point() -> G2Point:
    return G2Point.from_compressed_bytes(KZG_SETUP_G2)


def verify_kzg_proof(commitment: bytes, z: bytes, y: bytes, proof: bytes) -> bool:
    """Return whether the polynomial behind `commitment` evaluates to `y` at `z` (EIP-4844).

    Points are compressed (48 bytes) and numbers are 32 bytes, big-endian. Non-canonical input raises ValueError.
    """
    if int.from_bytes(z, "big") >= ORDER or int.from_bytes(y, "big") >= ORDER:
        raise ValueError("number is not a field element")
    at = Scalar.from_be_bytes(z)
    value = Scalar.from_be_bytes(y)
    difference = G1Point.from_compressed_bytes(commitment) - G1Point() * value
    shifted = _kzg_setup_point() - G2Point() * at
    return GT.pairing_check([difference, -G1Point.from_compressed_bytes(proof)], [G2Point(), shifted])
