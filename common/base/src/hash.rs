//! Hashing of integers that gives the same result in every process and release.

/// Mixes the bits of `value` with the finalizer of SplitMix64. It is a bijection, and also spreads numbers
/// with a regular distance. It must not change, because servers of different releases rely on each other's
/// results.
#[inline]
#[must_use]
pub fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    #[test]
    fn mix_gives_the_first_output_of_splitmix64() {
        assert_eq!(super::mix(0x9E37_79B9_7F4A_7C15), 0xE220_A839_7B1D_CDAF);
    }
}
