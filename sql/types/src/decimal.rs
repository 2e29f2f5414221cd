//! Exact decimal numbers. A column has up to 65 digits, of which up to 30 are fractional. Intermediate
//! results and literals have up to 76 digits.

use std::cmp::Ordering;
use std::fmt;

use ethnum::I256;

/// Maximum precision of a DECIMAL.
pub const DECIMAL_PRECISION_MAX: u32 = 65;
/// Maximum number of digits of an intermediate decimal result.
pub const DECIMAL_DIGITS_MAX: u32 = 76;
/// Maximum scale of a DECIMAL.
pub const DECIMAL_SCALE_MAX: u8 = 30;

/// The number `value / 10^scale`. Equality is numeric and ignores the scale.
#[derive(Debug, Clone, Copy)]
pub struct Decimal {
    value: I256,
    scale: u8,
}

const POW10_I128_COUNT: usize = 39;

const fn pow10_i128_table() -> [i128; POW10_I128_COUNT] {
    let mut table = [1i128; POW10_I128_COUNT];
    let mut i = 1;
    while i < POW10_I128_COUNT {
        table[i] = table[i - 1] * 10;
        i += 1;
    }
    table
}

/// 10^0 … 10^38.
pub static POW10: [i128; POW10_I128_COUNT] = pow10_i128_table();

/// 10^n as a 256-bit number; n up to 76.
#[inline]
#[must_use]
pub fn pow10(n: u32) -> I256 {
    if n < POW10_I128_COUNT as u32 {
        I256::new(POW10[n as usize])
    } else {
        I256::new(POW10[38]) * I256::new(POW10[(n - 38) as usize])
    }
}

/// Divides, rounding half away from zero.
fn div_round(value: I256, divisor: I256) -> I256 {
    let quotient = value / divisor;
    let rest = value % divisor;
    if rest.abs() >= divisor.abs() - rest.abs() {
        if (value < 0) == (divisor < 0) { quotient + 1 } else { quotient - 1 }
    } else {
        quotient
    }
}

impl Decimal {
    /// Zero.
    pub const ZERO: Decimal = Decimal { value: I256::ZERO, scale: 0 };

    /// `value / 10^scale`.
    #[inline]
    #[must_use]
    pub fn new(value: I256, scale: u8) -> Decimal {
        Decimal { value, scale }
    }

    /// `value / 10^scale`.
    #[inline]
    #[must_use]
    pub fn from_i128(value: i128, scale: u8) -> Decimal {
        Decimal { value: I256::new(value), scale }
    }

    /// Returns the unscaled integer value.
    #[inline]
    #[must_use]
    pub fn unscaled(&self) -> I256 {
        self.value
    }

    /// Returns the unscaled integer value if it fits in `i128`.
    #[inline]
    #[must_use]
    pub fn unscaled_i128(&self) -> Option<i128> {
        i128::try_from(self.value).ok()
    }

    /// Returns the number of fractional digits.
    #[inline]
    #[must_use]
    pub fn scale(&self) -> u8 {
        self.scale
    }

    #[inline]
    #[must_use]
    pub fn is_zero(&self) -> bool {
        self.value == I256::ZERO
    }

    #[inline]
    #[must_use]
    pub fn is_negative(&self) -> bool {
        self.value < 0
    }

    /// Returns the number of significant digits (at least 1).
    #[must_use]
    pub fn digits(&self) -> u32 {
        let value = self.value.abs();
        let mut digits = 1;
        while digits < 77 && value >= pow10(digits) {
            digits += 1;
        }
        digits
    }

    /// Returns the precision of this value as a literal, which is at least its scale.
    #[inline]
    #[must_use]
    pub fn precision(&self) -> u32 {
        self.digits().max(u32::from(self.scale))
    }

    /// Returns the number of integer digits, or 0 if the magnitude is below 1.
    #[inline]
    #[must_use]
    pub fn int_digits(&self) -> u32 {
        let digits = self.digits();
        if self.is_zero() { 0 } else { digits.saturating_sub(u32::from(self.scale)) }
    }

    /// The largest value of DECIMAL(precision, scale).
    #[must_use]
    pub fn max(precision: u32, scale: u8) -> Decimal {
        Decimal { value: pow10(precision) - 1, scale }
    }

    /// Returns true if the value fits in `precision` digits at its current scale.
    #[inline]
    #[must_use]
    pub fn fits(&self, precision: u32) -> bool {
        self.value.abs() < pow10(precision)
    }

    /// Converts to `scale` fractional digits, rounding half away from zero. A value that no longer fits
    /// saturates at 77 digits, which no type can hold.
    #[must_use]
    pub fn rescale(&self, scale: u8) -> Decimal {
        match scale.cmp(&self.scale) {
            Ordering::Equal => *self,
            Ordering::Greater => {
                let factor = pow10(u32::from(scale - self.scale));
                let value = self.value.checked_mul(factor).unwrap_or_else(|| pow10(76) * self.value.signum());
                Decimal { value, scale }
            }
            Ordering::Less => {
                Decimal { value: div_round(self.value, pow10(u32::from(self.scale - scale))), scale }
            }
        }
    }

    /// Rounds to `digits` fractional digits. A negative count rounds integer digits. The scale never
    /// increases.
    #[inline]
    #[must_use]
    pub fn round(&self, digits: i64) -> Decimal {
        self.round_with(digits, div_round)
    }

    /// Truncates to `digits` fractional digits. A negative count zeroes integer digits.
    #[inline]
    #[must_use]
    pub fn truncate(&self, digits: i64) -> Decimal {
        self.round_with(digits, |value, divisor| value / divisor)
    }

    /// Rounds toward negative infinity.
    #[inline]
    #[must_use]
    pub fn floor(&self) -> Decimal {
        self.round_with(0, |v, d| if v % d < 0 { v / d - 1 } else { v / d })
    }

    /// Rounds toward positive infinity.
    #[inline]
    #[must_use]
    pub fn ceil(&self) -> Decimal {
        self.round_with(0, |v, d| if v % d > 0 { v / d + 1 } else { v / d })
    }

    fn round_with(&self, digits: i64, divide: impl Fn(I256, I256) -> I256) -> Decimal {
        let scale = i64::from(self.scale);
        if digits >= scale {
            return *self;
        }
        let drop = scale.saturating_sub(digits);
        if drop > 76 {
            return Decimal::ZERO;
        }
        let value = divide(self.value, pow10(drop as u32));
        if digits >= 0 {
            Decimal { value, scale: digits as u8 }
        } else {
            Decimal { value: value * pow10((-digits) as u32), scale: 0 }
        }
    }

    /// Returns both values at a common scale: the larger of their scales, reduced if necessary to leave room
    /// for their integer digits.
    fn aligned(&self, other: &Decimal) -> (I256, I256, u8) {
        let mut scale = self.scale.max(other.scale);
        if scale > DECIMAL_SCALE_MAX || self.unscaled_i128().is_none() || other.unscaled_i128().is_none() {
            scale =
                scale.min(DECIMAL_DIGITS_MAX.saturating_sub(self.int_digits().max(other.int_digits())) as u8);
        }
        (self.rescale(scale).value, other.rescale(scale).value, scale)
    }

    fn checked(value: Option<I256>, scale: u8) -> Option<Decimal> {
        let mut result = Decimal { value: value?, scale };
        // Drop fractional digits before reporting an overflow.
        while !result.fits(DECIMAL_DIGITS_MAX) && result.scale > 0 {
            let excess = result.digits().saturating_sub(DECIMAL_DIGITS_MAX).max(1);
            result = result.rescale(result.scale.saturating_sub(excess as u8));
        }
        result.fits(DECIMAL_DIGITS_MAX).then_some(result)
    }

    /// Adds two decimals. Returns `None` if the result exceeds 76 digits.
    #[must_use]
    pub fn add(&self, other: &Decimal) -> Option<Decimal> {
        let (a, b, scale) = self.aligned(other);
        Decimal::checked(a.checked_add(b), scale)
    }

    /// Subtracts two decimals. Returns `None` if the result exceeds 76 digits.
    #[must_use]
    pub fn sub(&self, other: &Decimal) -> Option<Decimal> {
        let (a, b, scale) = self.aligned(other);
        Decimal::checked(a.checked_sub(b), scale)
    }

    /// Multiplies two decimals, rounding to 30 fractional digits. Returns `None` if the result exceeds 76
    /// digits.
    #[must_use]
    pub fn mul(&self, other: &Decimal) -> Option<Decimal> {
        let scale = u32::from(self.scale) + u32::from(other.scale);
        if let (Some(a), Some(b)) = (self.unscaled_i128(), other.unscaled_i128())
            && scale <= DECIMAL_DIGITS_MAX
            && let Some(product) = a.checked_mul(b)
        {
            let product = Decimal { value: I256::new(product), scale: scale as u8 };
            return Some(if scale > u32::from(DECIMAL_SCALE_MAX) {
                product.rescale(DECIMAL_SCALE_MAX)
            } else {
                product
            });
        }
        if let Some(value) = self.value.checked_mul(other.value).filter(|_| scale <= DECIMAL_DIGITS_MAX) {
            let product = Decimal { value, scale: scale as u8 };
            return Decimal::checked(
                Some(product.rescale(scale.min(u32::from(DECIMAL_SCALE_MAX)) as u8).value),
                scale.min(30) as u8,
            );
        }
        let product = to_bigint(self.value) * to_bigint(other.value);
        from_bigint(product, scale, scale.min(u32::from(DECIMAL_SCALE_MAX)))
    }

    /// Divides to `scale` fractional digits. Returns `None` for a zero divisor or if the result exceeds 76
    /// digits.
    #[must_use]
    pub fn div(&self, other: &Decimal, scale: u8) -> Option<Decimal> {
        if other.is_zero() {
            return None;
        }
        // value = a / b * 10^(scale + sb - sa)
        let shift = i32::from(scale) + i32::from(other.scale) - i32::from(self.scale);
        if (0..=76).contains(&shift) {
            if let Some(numerator) = self.value.checked_mul(pow10(shift as u32)) {
                return Decimal::checked(Some(div_round(numerator, other.value)), scale);
            }
        } else if shift < 0
            && let Some(divisor) = other.value.checked_mul(pow10((-shift) as u32))
        {
            return Decimal::checked(Some(div_round(self.value, divisor)), scale);
        }
        let ten = num_bigint::BigInt::from(10);
        let numerator = to_bigint(self.value) * ten.pow(shift.max(0) as u32) * 2;
        let divisor = to_bigint(other.value) * ten.pow((-shift).max(0) as u32);
        let doubled: num_bigint::BigInt = numerator / divisor;
        let sign = if doubled.sign() == num_bigint::Sign::Minus { -1 } else { 1 };
        from_bigint((doubled + sign) / 2, u32::from(scale), u32::from(scale))
    }

    /// The remainder, with the dividend's sign; `None` for a zero divisor.
    #[must_use]
    pub fn rem(&self, other: &Decimal) -> Option<Decimal> {
        if other.is_zero() {
            return None;
        }
        let (a, b, scale) = self.aligned(other);
        Some(Decimal { value: a % b, scale })
    }

    #[inline]
    #[must_use]
    pub fn neg(&self) -> Decimal {
        Decimal { value: -self.value, scale: self.scale }
    }

    #[inline]
    #[must_use]
    pub fn abs(&self) -> Decimal {
        Decimal { value: self.value.abs(), scale: self.scale }
    }

    /// The nearest integer (half away from zero), clamped to i64; `false` when clamped.
    #[must_use]
    pub fn to_i64(&self) -> (i64, bool) {
        let rounded = self.rescale(0).value;
        match i64::try_from(rounded) {
            Ok(v) => (v, true),
            Err(_) if rounded < 0 => (i64::MIN, false),
            Err(_) => (i64::MAX, false),
        }
    }

    /// The nearest integer (half away from zero), clamped to u64; `false` when clamped.
    #[must_use]
    pub fn to_u64(&self) -> (u64, bool) {
        let rounded = self.rescale(0).value;
        match u64::try_from(rounded) {
            Ok(v) => (v, true),
            Err(_) if rounded < 0 => (0, false),
            Err(_) => (u64::MAX, false),
        }
    }

    /// The nearest double.
    #[must_use]
    pub fn to_f64(&self) -> f64 {
        match i64::try_from(self.value) {
            // Both operands are exact, so one division rounds once.
            Ok(v) if v.unsigned_abs() < 1 << 53 && self.scale <= 22 => {
                v as f64 / 10f64.powi(i32::from(self.scale))
            }
            _ => self.to_string().parse().unwrap_or(f64::INFINITY),
        }
    }

    /// Parses the longest numeric prefix of `text`, which must not have leading spaces. Returns the number
    /// and the bytes consumed, or `None` if there is no number.
    ///
    /// Fractional digits beyond the 30th are rounded. A number with more than 76 digits saturates to the
    /// largest 65-digit value.
    #[must_use]
    pub fn parse_prefix(text: &str) -> Option<(Decimal, usize)> {
        let bytes = text.as_bytes();
        let mut pos = usize::from(matches!(bytes.first(), Some(b'+' | b'-')));
        let negative = bytes.first() == Some(&b'-');
        let digits_from = pos;
        let mut digits: Vec<u8> = Vec::new();
        let mut scale: i64 = 0;
        let mut seen_point = false;
        while pos < bytes.len() {
            match bytes[pos] {
                b @ b'0'..=b'9' => {
                    digits.push(b - b'0');
                    scale += i64::from(seen_point);
                }
                b'.' if !seen_point => seen_point = true,
                _ => break,
            }
            pos += 1;
        }
        if digits.is_empty() {
            return None;
        }
        debug_assert!(pos > digits_from);
        if let Some((exponent, exponent_len)) = parse_exponent(&bytes[pos..]) {
            scale -= exponent;
            pos += exponent_len;
        }
        Some((Decimal::from_digits(&digits, scale, negative), pos))
    }

    fn from_digits(digits: &[u8], scale: i64, negative: bool) -> Decimal {
        let first = digits.iter().position(|d| *d != 0).unwrap_or(digits.len());
        let digits = &digits[first..];
        let int_digits = digits.len() as i64 - scale;
        if digits.is_empty() {
            return Decimal { value: I256::ZERO, scale: scale.clamp(0, 30) as u8 };
        }
        let signed = |d: Decimal| if negative { d.neg() } else { d };
        if int_digits > i64::from(DECIMAL_DIGITS_MAX) {
            return signed(Decimal::max(DECIMAL_PRECISION_MAX, 0));
        }
        let result_scale = scale
            .min(i64::from(DECIMAL_SCALE_MAX))
            .min((i64::from(DECIMAL_PRECISION_MAX) - int_digits).clamp(0, i64::from(DECIMAL_PRECISION_MAX)));
        let digit_count = (int_digits + result_scale).max(0).min(digits.len() as i64) as usize;
        let mut value = digits[..digit_count].iter().fold(I256::ZERO, |v, d| v * 10 + I256::from(*d));
        if int_digits + result_scale >= 0 && digits.get(digit_count).is_some_and(|d| *d >= 5) {
            value += 1;
        }
        let result = if result_scale < 0 {
            Decimal { value: value * pow10((-result_scale) as u32), scale: 0 }
        } else {
            Decimal { value, scale: result_scale as u8 }
        };
        signed(result)
    }

    /// Parses an entire string, such as a literal.
    #[must_use]
    pub fn parse(text: &str) -> Option<Decimal> {
        Decimal::parse_prefix(text).filter(|(_, used)| *used == text.len()).map(|(value, _)| value)
    }

    /// Parses the text that a decimal is displayed as, with all its digits.
    #[must_use]
    pub fn parse_exact(text: &str) -> Option<Decimal> {
        let digits = text.strip_prefix('-').unwrap_or(text);
        let value = DecimalLiteral::new(digits).to_decimal()?;
        Some(if digits.len() < text.len() { value.neg() } else { value })
    }

    /// Converts a double through its shortest decimal representation.
    #[must_use]
    pub fn from_f64(value: f64) -> Option<Decimal> {
        value.is_finite().then(|| Decimal::parse(&format!("{value:e}"))).flatten()
    }
}

/// The digits of an unsigned literal without an exponent. MySQL keeps nine groups of nine digits on the two
/// sides of the point together, and drops further fractional digits.
#[derive(Debug, Clone, Copy)]
pub struct DecimalLiteral<'a> {
    /// Without leading zeros.
    integer: &'a str,
    fraction: &'a str,
}

impl DecimalLiteral<'_> {
    const GROUP_DIGITS: usize = 9;
    const GROUPS: usize = 9;

    /// Splits text that consists of digits and at most one point.
    #[inline]
    #[must_use]
    pub fn new(text: &str) -> DecimalLiteral<'_> {
        let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
        let integer = integer.trim_start_matches('0');
        let groups = Self::GROUPS.saturating_sub(integer.len().max(1).div_ceil(Self::GROUP_DIGITS));
        DecimalLiteral { integer, fraction: &fraction[..fraction.len().min(groups * Self::GROUP_DIGITS)] }
    }

    /// Returns whether MySQL keeps all integer digits.
    #[must_use]
    pub fn fits_mysql(&self) -> bool {
        self.integer.len() <= Self::GROUPS * Self::GROUP_DIGITS
    }

    /// Returns the exact value, or `None` if it has more than 76 digits.
    #[must_use]
    pub fn to_decimal(&self) -> Option<Decimal> {
        if self.integer.len() + self.fraction.len() > DECIMAL_DIGITS_MAX as usize {
            return None;
        }
        let mut digits = self.integer.chars().chain(self.fraction.chars());
        let value =
            digits.try_fold(I256::ZERO, |value, digit| Some(value * 10 + I256::from(digit.to_digit(10)?)))?;
        Some(Decimal { value, scale: self.fraction.len() as u8 })
    }

    /// Returns the value without the fractional digits that do not fit, or `None` if the integer digits do
    /// not.
    #[must_use]
    pub fn truncated(&self) -> Option<Decimal> {
        let room = (DECIMAL_DIGITS_MAX as usize).checked_sub(self.integer.len())?;
        DecimalLiteral { fraction: &self.fraction[..self.fraction.len().min(room)], ..*self }.to_decimal()
    }
}

impl fmt::Display for DecimalLiteral<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let point = if self.fraction.is_empty() { "" } else { "." };
        write!(f, "{:0>1}{point}{}", self.integer, self.fraction)
    }
}

/// Parses an exponent such as `e+12`. Returns its value and its length in bytes.
fn parse_exponent(bytes: &[u8]) -> Option<(i64, usize)> {
    if !matches!(bytes.first(), Some(b'e' | b'E')) {
        return None;
    }
    let sign_len = usize::from(matches!(bytes.get(1), Some(b'+' | b'-')));
    let digits = bytes[1 + sign_len..].iter().take_while(|b| b.is_ascii_digit()).count();
    if digits == 0 {
        return None;
    }
    let end = 1 + sign_len + digits;
    let number =
        std::str::from_utf8(&bytes[1 + sign_len..end]).ok()?.parse::<i64>().unwrap_or(100_000).min(100_000);
    Some((if bytes[1] == b'-' { -number } else { number }, end))
}

fn to_bigint(value: I256) -> num_bigint::BigInt {
    num_bigint::BigInt::from_signed_bytes_be(&value.to_be_bytes())
}

/// Rounds `value / 10^from` to scale `to`.
fn from_bigint(value: num_bigint::BigInt, from: u32, to: u32) -> Option<Decimal> {
    let digits = value.magnitude().to_string();
    let negative = value.sign() == num_bigint::Sign::Minus;
    let digits: Vec<u8> = digits.bytes().map(|b| b - b'0').collect();
    if digits.len() as i64 - i64::from(from) > i64::from(DECIMAL_DIGITS_MAX) {
        return None;
    }
    Some(Decimal::from_digits(&digits, i64::from(from), negative).rescale(to as u8))
        .filter(|d| d.fits(DECIMAL_DIGITS_MAX))
}

impl PartialEq for Decimal {
    #[inline]
    fn eq(&self, other: &Decimal) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Decimal {}

impl PartialOrd for Decimal {
    #[inline]
    fn partial_cmp(&self, other: &Decimal) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Decimal) -> Ordering {
        if self.scale == other.scale {
            return self.value.cmp(&other.value);
        }
        let scale = self.scale.max(other.scale);
        let scaled = |number: &Decimal| number.value.checked_mul(pow10(u32::from(scale - number.scale)));
        match (scaled(self), scaled(other)) {
            (Some(a), Some(b)) => a.cmp(&b),
            // Rescaling overflows only for the number with the larger magnitude, so its sign decides.
            (None, _) => self.value.cmp(&I256::ZERO),
            (_, None) => I256::ZERO.cmp(&other.value),
        }
    }
}

impl From<i64> for Decimal {
    #[inline]
    fn from(v: i64) -> Decimal {
        Decimal { value: I256::from(v), scale: 0 }
    }
}

impl From<u64> for Decimal {
    #[inline]
    fn from(v: u64) -> Decimal {
        Decimal { value: I256::from(v), scale: 0 }
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scale = usize::from(self.scale);
        let digits = match i128::try_from(self.value) {
            Ok(v) => v.unsigned_abs().to_string(),
            Err(_) => self.value.abs().to_string(),
        };
        if self.value < 0 {
            f.write_str("-")?;
        }
        if scale == 0 {
            return f.write_str(&digits);
        }
        if digits.len() > scale {
            let (int_part, fraction) = digits.split_at(digits.len() - scale);
            write!(f, "{int_part}.{fraction}")
        } else {
            write!(f, "0.{digits:0>scale$}")
        }
    }
}
