//! The interpretations of a path on which applications differ: some decode percent-encoding or treat a backslash as a
//! slash, some strip path parameters from segments, and some merge repeated slashes.
//!
//! Pattern and path are interpreted in the same way before they are compared, so that patterns can contain these
//! characters too.

use std::borrow::Cow;

/// All normalizations that an application may apply to a path. The first leaves a canonical path unchanged.
pub(super) const NORMALIZATIONS: [Normalization; 8] = {
    const fn nth_normalization(number: u8) -> Normalization {
        Normalization { decodes: number & 2 != 0, cuts: number & 1 != 0, merges: number & 4 == 0 }
    }
    [
        nth_normalization(0),
        nth_normalization(1),
        nth_normalization(2),
        nth_normalization(3),
        nth_normalization(4),
        nth_normalization(5),
        nth_normalization(6),
        nth_normalization(7),
    ]
};

/// Whether all interpretations of `path` are the same.
pub(super) fn is_plain(path: &str) -> bool {
    !path.contains(['%', '\\', ';']) && !path.contains("//")
}

/// One way in which an application may normalize a path.
pub(super) struct Normalization {
    /// Percent-encoding is decoded, and a backslash is a slash.
    decodes: bool,
    /// A segment ends at its first semicolon.
    cuts: bool,
    /// Repeated slashes are merged.
    merges: bool,
}

impl Normalization {
    /// Whether this normalization strips `;` parameters from the last segment of `text`.
    pub(super) fn strips_trailing_parameters(&self, text: &str) -> bool {
        let whole = Self { cuts: false, ..*self }.normalize(text);
        self.cuts && whole.rsplit(|byte| *byte == b'/').next().is_some_and(|segment| segment.contains(&b';'))
    }

    /// Normalizes `text`, which is a whole or partial path.
    pub(super) fn normalize(&self, text: &str) -> Vec<u8> {
        let text =
            if self.decodes { Cow::Owned(percent_decoded(text.as_bytes())) } else { Cow::Borrowed(text.as_bytes()) };
        let mut read = Vec::with_capacity(text.len());
        let mut cut = false;
        for byte in text.iter().copied() {
            match byte {
                b'/' => {
                    cut = false;
                    if !self.merges || read.last() != Some(&b'/') {
                        read.push(b'/');
                    }
                }
                b';' if self.cuts => cut = true,
                _ if cut => {}
                byte => read.push(byte),
            }
        }
        read
    }
}

fn percent_decoded(text: &[u8]) -> Vec<u8> {
    let mut read = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let (byte, after) = match (first, after) {
            (b'%', [high, low, after @ ..]) => match (hex_value(*high), hex_value(*low)) {
                (Some(high), Some(low)) => (high << 4 | low, after),
                _ => (*first, &rest[1..]),
            },
            _ => (*first, after),
        };
        read.push(if byte == b'\\' { b'/' } else { byte });
        rest = after;
    }
    read
}

fn hex_value(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|digit| u8::try_from(digit).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizations_differ_on_escapes_parameters_and_repeated_slashes() {
        let normalizations =
            |text| NORMALIZATIONS.map(|normalization| String::from_utf8(normalization.normalize(text)).expect("text"));
        assert_eq!(normalizations("/a/b"), ["/a/b"; 8]);
        let merging = |text| normalizations(text)[..4].to_vec();
        assert_eq!(merging("/a%2Fb;c/d"), ["/a%2Fb;c/d", "/a%2Fb/d", "/a/b;c/d", "/a/b/d"]);
        assert_eq!(merging("/a\\b%3Bc"), ["/a\\b%3Bc", "/a\\b%3Bc", "/a/b;c", "/a/b"]);
        assert_eq!(merging("/;x/a"), ["/;x/a", "/a", "/;x/a", "/a"]);
        assert_eq!((normalizations("//a")[0].as_str(), normalizations("//a")[4].as_str()), ("/a", "//a"));
    }
}
