//! The obsolete hashes `descrypt` (`htpasswd -d`) and `bsdicrypt` of crypt(5).
//!
//! Their salt modifies the cipher, so a library for DES cannot compute them.

use super::formats::ALPHABET;

// The tables of FIPS 46-3, which numbers bits from 1, the most significant first.
const INITIAL: [u8; 64] = [
    58, 50, 42, 34, 26, 18, 10, 2, 60, 52, 44, 36, 28, 20, 12, 4, 62, 54, 46, 38, 30, 22, 14, 6, 64, 56, 48,
    40, 32, 24, 16, 8, 57, 49, 41, 33, 25, 17, 9, 1, 59, 51, 43, 35, 27, 19, 11, 3, 61, 53, 45, 37, 29, 21,
    13, 5, 63, 55, 47, 39, 31, 23, 15, 7,
];
const FINAL: [u8; 64] = [
    40, 8, 48, 16, 56, 24, 64, 32, 39, 7, 47, 15, 55, 23, 63, 31, 38, 6, 46, 14, 54, 22, 62, 30, 37, 5, 45,
    13, 53, 21, 61, 29, 36, 4, 44, 12, 52, 20, 60, 28, 35, 3, 43, 11, 51, 19, 59, 27, 34, 2, 42, 10, 50, 18,
    58, 26, 33, 1, 41, 9, 49, 17, 57, 25,
];
const EXPANSION: [u8; 48] = [
    32, 1, 2, 3, 4, 5, 4, 5, 6, 7, 8, 9, 8, 9, 10, 11, 12, 13, 12, 13, 14, 15, 16, 17, 16, 17, 18, 19, 20,
    21, 20, 21, 22, 23, 24, 25, 24, 25, 26, 27, 28, 29, 28, 29, 30, 31, 32, 1,
];
const PERMUTATION: [u8; 32] = [
    16, 7, 20, 21, 29, 12, 28, 17, 1, 15, 23, 26, 5, 18, 31, 10, 2, 8, 24, 14, 32, 27, 3, 9, 19, 13, 30, 6,
    22, 11, 4, 25,
];
const KEY_CHOICE_1: [u8; 56] = [
    57, 49, 41, 33, 25, 17, 9, 1, 58, 50, 42, 34, 26, 18, 10, 2, 59, 51, 43, 35, 27, 19, 11, 3, 60, 52, 44,
    36, 63, 55, 47, 39, 31, 23, 15, 7, 62, 54, 46, 38, 30, 22, 14, 6, 61, 53, 45, 37, 29, 21, 13, 5, 28, 20,
    12, 4,
];
const KEY_CHOICE_2: [u8; 48] = [
    14, 17, 11, 24, 1, 5, 3, 28, 15, 6, 21, 10, 23, 19, 12, 4, 26, 8, 16, 7, 27, 20, 13, 2, 41, 52, 31, 37,
    47, 55, 30, 40, 51, 45, 33, 48, 44, 49, 39, 56, 34, 53, 46, 42, 50, 36, 29, 32,
];
const KEY_SHIFTS: [u8; 16] = [1, 1, 2, 2, 2, 2, 2, 2, 1, 2, 2, 2, 2, 2, 2, 1];
const S_BOXES: [[u8; 64]; 8] = [
    [
        14, 4, 13, 1, 2, 15, 11, 8, 3, 10, 6, 12, 5, 9, 0, 7, 0, 15, 7, 4, 14, 2, 13, 1, 10, 6, 12, 11, 9, 5,
        3, 8, 4, 1, 14, 8, 13, 6, 2, 11, 15, 12, 9, 7, 3, 10, 5, 0, 15, 12, 8, 2, 4, 9, 1, 7, 5, 11, 3, 14,
        10, 0, 6, 13,
    ],
    [
        15, 1, 8, 14, 6, 11, 3, 4, 9, 7, 2, 13, 12, 0, 5, 10, 3, 13, 4, 7, 15, 2, 8, 14, 12, 0, 1, 10, 6, 9,
        11, 5, 0, 14, 7, 11, 10, 4, 13, 1, 5, 8, 12, 6, 9, 3, 2, 15, 13, 8, 10, 1, 3, 15, 4, 2, 11, 6, 7, 12,
        0, 5, 14, 9,
    ],
    [
        10, 0, 9, 14, 6, 3, 15, 5, 1, 13, 12, 7, 11, 4, 2, 8, 13, 7, 0, 9, 3, 4, 6, 10, 2, 8, 5, 14, 12, 11,
        15, 1, 13, 6, 4, 9, 8, 15, 3, 0, 11, 1, 2, 12, 5, 10, 14, 7, 1, 10, 13, 0, 6, 9, 8, 7, 4, 15, 14, 3,
        11, 5, 2, 12,
    ],
    [
        7, 13, 14, 3, 0, 6, 9, 10, 1, 2, 8, 5, 11, 12, 4, 15, 13, 8, 11, 5, 6, 15, 0, 3, 4, 7, 2, 12, 1, 10,
        14, 9, 10, 6, 9, 0, 12, 11, 7, 13, 15, 1, 3, 14, 5, 2, 8, 4, 3, 15, 0, 6, 10, 1, 13, 8, 9, 4, 5, 11,
        12, 7, 2, 14,
    ],
    [
        2, 12, 4, 1, 7, 10, 11, 6, 8, 5, 3, 15, 13, 0, 14, 9, 14, 11, 2, 12, 4, 7, 13, 1, 5, 0, 15, 10, 3, 9,
        8, 6, 4, 2, 1, 11, 10, 13, 7, 8, 15, 9, 12, 5, 6, 3, 0, 14, 11, 8, 12, 7, 1, 14, 2, 13, 6, 15, 0, 9,
        10, 4, 5, 3,
    ],
    [
        12, 1, 10, 15, 9, 2, 6, 8, 0, 13, 3, 4, 14, 7, 5, 11, 10, 15, 4, 2, 7, 12, 9, 5, 6, 1, 13, 14, 0, 11,
        3, 8, 9, 14, 15, 5, 2, 8, 12, 3, 7, 0, 4, 10, 1, 13, 11, 6, 4, 3, 2, 12, 9, 5, 15, 10, 11, 14, 1, 7,
        6, 0, 8, 13,
    ],
    [
        4, 11, 2, 14, 15, 0, 8, 13, 3, 12, 9, 7, 5, 10, 6, 1, 13, 0, 11, 7, 4, 9, 1, 10, 14, 3, 5, 12, 2, 15,
        8, 6, 1, 4, 11, 13, 12, 3, 7, 14, 10, 15, 6, 8, 0, 5, 9, 2, 6, 11, 13, 8, 1, 4, 10, 7, 9, 5, 0, 15,
        14, 2, 3, 12,
    ],
    [
        13, 2, 8, 4, 6, 15, 11, 1, 10, 9, 3, 14, 5, 0, 12, 7, 1, 15, 13, 8, 10, 3, 7, 4, 12, 5, 6, 11, 0, 14,
        9, 2, 7, 11, 4, 1, 9, 12, 14, 2, 0, 6, 10, 13, 15, 3, 5, 8, 2, 1, 14, 7, 4, 10, 8, 13, 15, 12, 9, 0,
        3, 5, 6, 11,
    ],
];

/// Hashes a password with the salt and cost of `hash`.
pub(super) fn crypt(password: &[u8], hash: &str) -> Option<String> {
    let mut keys = password.chunks(8).map(key);
    let first = keys.next().unwrap_or(0);

    let (settings, block) = if hash.starts_with('_') {
        let count = number(hash.get(1..5)?).filter(|count| *count > 0)?;
        let salt = number(hash.get(5..9)?)?;
        let key = keys.fold(first, |key, next| encrypt(key, key, 0, 1) ^ next);
        (hash.get(..9)?, encrypt(0, key, salt, count))
    } else {
        let salt = hash.get(..2)?;
        (salt, encrypt(0, first, number(salt)?, 25))
    };

    let padded = u128::from(block) << 2;
    let digits = (0..11)
        .rev()
        .map(|digit| char::from(ALPHABET[(padded >> (6 * digit)) as usize & 63]));
    Some(settings.chars().chain(digits).collect())
}

/// Decodes up to four digits, the least significant first.
fn number(digits: &str) -> Option<u32> {
    digits.bytes().try_rfold(0, |number, digit| {
        let value = ALPHABET.iter().position(|known| *known == digit)?;
        Some((number << 6) | value as u32)
    })
}

/// A key consists of the lower seven bits of eight bytes.
fn key(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|index| {
        bytes.get(index).map_or(0, |byte| byte << 1)
    }))
}

/// Encrypts a block `count` times.
fn encrypt(block: u64, key: u64, salt: u32, count: u32) -> u64 {
    let round_keys = round_keys(key);
    let salt_mask = u64::from(salt.reverse_bits() >> 8);

    let block = permute(block, 64, &INITIAL);
    let (mut left, mut right) = (block >> 32, block & 0xffff_ffff);
    for _ in 0..count {
        for round_key in round_keys {
            (left, right) = (right, left ^ feistel(right, round_key, salt_mask));
        }
        (left, right) = (right, left);
    }
    permute((left << 32) | right, 64, &FINAL)
}

fn round_keys(key: u64) -> [u64; 16] {
    const HALF: u64 = (1 << 28) - 1;

    let key = permute(key, 64, &KEY_CHOICE_1);
    let mut halves = [key >> 28, key & HALF];
    KEY_SHIFTS.map(|shift| {
        halves = halves.map(|half| ((half << shift) | (half >> (28 - shift))) & HALF);
        permute((halves[0] << 28) | halves[1], 56, &KEY_CHOICE_2)
    })
}

fn feistel(half: u64, round_key: u64, salt_mask: u64) -> u64 {
    // Each bit of the salt swaps two bits of the expansion that are 24 positions apart.
    let expanded = permute(half, 32, &EXPANSION);
    let swapped = ((expanded >> 24) ^ expanded) & salt_mask;
    let input = expanded ^ swapped ^ (swapped << 24) ^ round_key;

    let mut output = 0;
    for (index, s_box) in S_BOXES.iter().enumerate() {
        let bits = (input >> (42 - 6 * index)) as usize;
        let row = ((bits >> 4) & 2) | (bits & 1);
        let column = (bits >> 1) & 15;
        output = (output << 4) | u64::from(s_box[16 * row + column]);
    }
    permute(output, 32, &PERMUTATION)
}

fn permute(input: u64, width: u8, table: &[u8]) -> u64 {
    table.iter().fold(0, |output, position| {
        (output << 1) | ((input >> (width - position)) & 1)
    })
}
