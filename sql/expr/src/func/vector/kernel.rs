//! Arithmetic over vectors, written so that the compiler turns it into SIMD instructions.

use std::ops::Add;

/// Number of independent partial sums. Floating-point addition is not associative, so a loop with one sum
/// would not be vectorized.
const LANES: usize = 16;

/// Returns the sum of `term` over the pairs of elements of two equally long slices.
#[inline]
pub fn sum_pairs<A: Copy, B: Copy, T>(a: &[A], b: &[B], term: impl Fn(A, B) -> T) -> T
where
    T: Copy + Default + Add<Output = T>,
{
    let (a_chunks, a_rest) = a.as_chunks::<LANES>();
    let (b_chunks, b_rest) = b.as_chunks::<LANES>();
    let mut sums = [T::default(); LANES];
    for (a, b) in a_chunks.iter().zip(b_chunks) {
        for lane in 0..LANES {
            sums[lane] = sums[lane] + term(a[lane], b[lane]);
        }
    }
    let rest = a_rest.iter().zip(b_rest).map(|(a, b)| term(*a, *b));
    sums.into_iter().chain(rest).fold(T::default(), Add::add)
}

/// Returns the elements of a stored vector, which are little-endian 4-byte floats.
pub fn elements(bytes: &[u8]) -> impl ExactSizeIterator<Item = f32> + Clone {
    bytes.as_chunks().0.iter().map(|element| f32::from_le_bytes(*element))
}

/// Returns the squared Euclidean distance of two equally long vectors, in single precision.
#[must_use]
pub fn squared_distance(a: &[f32], b: &[f32]) -> f32 {
    sum_pairs(a, b, |a, b| (a - b) * (a - b))
}
