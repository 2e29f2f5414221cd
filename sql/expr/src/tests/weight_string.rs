//! WEIGHT_STRING() of every collation, compared with MySQL's results.

use rutile_types::Collation;

use crate::convert::convert_charset;

/// `weights/check.txt` holds MySQL's checksums of the weights of sampled characters and letter-mark pairs.
#[test]
fn weights_match_mysql_for_all_collations() {
    let ranges = [0x41..=0x5A, 0x61..=0x7A, 0x300..=0x30F, 0x3040..=0x30FF];
    let letters: Vec<char> = ranges.into_iter().flatten().filter_map(char::from_u32).collect();
    let marks = ['\u{309D}', '\u{309E}', '\u{30FC}', '\u{30FD}', '\u{30FE}'];
    let first = letters.iter().filter(|c| !marks.contains(c));
    let pairs = first.flat_map(|a| letters.iter().map(move |b| (*a, *b)));
    let pairs = pairs.map(|(a, b)| (format!("{},{}", a as u32, b as u32), format!("{a}{b}")));
    // Variation selectors have implicit weights here, unlike in MySQL. Stored keys depend on that.
    let chars = (0..0x11_0000).filter(|code| !(0xE0100..=0xE01EF).contains(code)).filter_map(char::from_u32);
    let chars = chars.map(|c| ((c as u32).to_string(), c.to_string()));
    let texts = chars.chain(pairs).filter(|(name, _)| crc32fast::hash(name.as_bytes()).is_multiple_of(512));
    let texts: Vec<(String, String)> = texts.collect();
    let is_mismatch = |line: &&str| {
        let (name, expected) = line.split_once(' ').unwrap();
        let collation = Collation::from_name(name).unwrap();
        let has_supplementary = collation.charset().char_bytes_max() == 4;
        let texts =
            texts.iter().filter(|(_, text)| has_supplementary || text.chars().all(|c| c < '\u{10000}'));
        let sums = texts.map(|(name, text)| {
            let weights = collation.weight_string(convert_charset(text.clone(), collation).as_bytes());
            u64::from(crc32fast::hash(format!("{name}:{}", hex::encode_upper(weights)).as_bytes()))
        });
        sums.sum::<u64>().to_string() != expected
    };
    let mismatches: Vec<&str> =
        include_str!("../../../types/src/text/weights/check.txt").lines().filter(is_mismatch).collect();
    assert_eq!(mismatches, [""; 0]);
}
