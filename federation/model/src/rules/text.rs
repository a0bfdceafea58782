//! String matches and regular expressions of rules.

mod re2;

use std::fmt;
use std::str::FromStr;

use regex_lite::RegexBuilder;
pub use regex_lite::escape;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum memory of one compiled regular expression: enough for RE2's longest repetition, `{1,1000}`.
const REGEX_BYTES_MAX: usize = 128 * 1024;
/// Maximum memory of a compiled regular expression in a [`Replacement`], or of one that needs no translation.
const SMALL_REGEX_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of capture groups, including the whole match. The cost of matching grows with their number.
const GROUPS_MAX: usize = 17;
/// The longest input of a [`Replacement`]: the longest request line that AWS's load balancers forward.
const REPLACED_BYTES_MAX: usize = 16 * 1024;
/// The expression for any text, with which a prefix match ends.
pub const ANYTHING: &str = "(?s:.*)";
/// Maximum number of occurrences that a [`Replacement`] replaces. Each may take as long as a full match.
const REPLACED_MAX: usize = 16;
/// Maximum number of group references in the text of a replacement.
const REPEATED_MAX: usize = 16;

/// A condition on a string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TextMatch {
    /// Exactly this string, byte for byte.
    Exact(String),
    /// A regular expression that must match the whole string.
    Regex(Regex),
}

impl TextMatch {
    /// Returns the string or expression as it was written.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::Exact(text) => text,
            Self::Regex(regex) => regex.text(),
        }
    }

    /// Whether `text` matches.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(exact) => exact == text,
            Self::Regex(regex) => regex.matches(text),
        }
    }
}

/// A regular expression that must match the whole input, as in Istio. Matching time is linear in the length of the
/// input.
#[derive(Clone, Debug)]
pub struct Regex {
    written: String,
    matcher: Matcher,
}

#[derive(Clone, Debug)]
enum Matcher {
    /// A literal before [`ANYTHING`]. The rest of the input, which may be a long token, is not read.
    Prefix(String),
    Whole(regex_lite::Regex),
}

/// The reason why a regular expression is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is not a regular expression that can be used: {0}")]
pub struct RegexError(String);

impl Regex {
    /// Returns the expression as it was written.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.written
    }

    /// Whether the expression matches all of `text`.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        match &self.matcher {
            Matcher::Prefix(prefix) => text.starts_with(prefix.as_str()),
            Matcher::Whole(whole) => whole.is_match(text),
        }
    }
}

impl FromStr for Regex {
    type Err = RegexError;

    fn from_str(written: &str) -> Result<Self, RegexError> {
        let whole = |text: &str, size_max| {
            // Compile the expression alone first: `a)|(b` would be valid within a group.
            compile(text, size_max)?;
            compile(&format!("^(?:{text})$"), size_max)
        };
        let plain = whole(written, SMALL_REGEX_BYTES_MAX);
        let whole = plain.or_else(|_| whole(&re2::translate(written), REGEX_BYTES_MAX))?;
        let prefix = written.strip_suffix(ANYTHING).map(|literal| (literal, literal.replace('\\', "")));
        let prefix = prefix.filter(|(literal, prefix)| escape(prefix) == *literal).map(|(_, prefix)| prefix);
        Ok(Self { written: written.to_owned(), matcher: prefix.map_or(Matcher::Whole(whole), Matcher::Prefix) })
    }
}

fn compile(text: &str, size_max: usize) -> Result<regex_lite::Regex, RegexError> {
    let built = RegexBuilder::new(text).size_limit(size_max).build();
    let built = built.map_err(|error| RegexError(error.to_string()))?;
    if built.captures_len() > GROUPS_MAX {
        return Err(RegexError(format!("it has more than {} groups: write (?: instead of (", GROUPS_MAX - 1)));
    }
    Ok(built)
}

/// A regex substitution, as in Istio's `uriRegexRewrite`: `\1` refers to the first group, and `\0` to the whole match.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "(String, String)", into = "(String, String)")]
pub struct Replacement {
    finds: regex_lite::Regex,
    text: String,
    /// The replacement text in the syntax of `regex_lite`.
    template: String,
}

impl Replacement {
    /// Creates a substitution that replaces matches of `finds` with `text`.
    ///
    /// # Errors
    /// When `finds` is not a valid regular expression, or `text` refers to a missing group or has more than 16
    /// references.
    pub fn new(finds: &str, text: &str) -> Result<Self, RegexError> {
        let finds = compile(finds, SMALL_REGEX_BYTES_MAX)?;
        let mut template = String::new();
        let mut rest = text;
        let mut repeated = 0;
        while let Some((before, after)) = rest.split_once('\\') {
            template.push_str(&before.replace('$', "$$"));
            rest = after.get(1..).unwrap_or_default();
            match after.chars().next() {
                Some('\\') => template.push('\\'),
                Some(digit) if digit.to_digit(10).is_some_and(|group| (group as usize) < finds.captures_len()) => {
                    template.push_str(&format!("${{{digit}}}"));
                    repeated += 1;
                }
                _ => return Err(RegexError(format!("{text:?} names a group that the expression does not have"))),
            }
        }
        template.push_str(&rest.replace('$', "$$"));
        if repeated > REPEATED_MAX {
            return Err(RegexError(format!("{text:?} names more than {REPEATED_MAX} groups")));
        }
        Ok(Self { finds, text: text.to_owned(), template })
    }

    /// The expression.
    #[must_use]
    pub fn finds(&self) -> &str {
        self.finds.as_str()
    }

    /// The text, as it was written.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether `text` has at most 16 KiB. A longer one would take too much time.
    #[must_use]
    pub fn takes(&self, text: &str) -> bool {
        text.len() <= REPLACED_BYTES_MAX
    }

    /// Replaces the first 16 matches.
    #[must_use]
    pub fn apply(&self, text: &str) -> String {
        self.finds.replacen(text, REPLACED_MAX, self.template.as_str()).into_owned()
    }
}

impl PartialEq for Replacement {
    fn eq(&self, other: &Self) -> bool {
        (self.finds(), self.text()) == (other.finds(), other.text())
    }
}

impl Eq for Replacement {}

impl From<Replacement> for (String, String) {
    fn from(replacement: Replacement) -> Self {
        (replacement.finds().to_owned(), replacement.text)
    }
}

impl TryFrom<(String, String)> for Replacement {
    type Error = RegexError;

    fn try_from((finds, text): (String, String)) -> Result<Self, RegexError> {
        Self::new(&finds, &text)
    }
}

impl PartialEq for Regex {
    fn eq(&self, other: &Self) -> bool {
        self.written == other.written
    }
}

impl Eq for Regex {}

impl fmt::Display for Regex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.written)
    }
}

impl Serialize for Regex {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.written)
    }
}

impl<'de> Deserialize<'de> for Regex {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regex_must_match_the_whole_text() {
        for (regex, text, expected) in [
            ("/api/v[0-9]+", "/api/v12", true),
            ("/api/v[0-9]+", "/api/v12/x", false),
            ("a|b", "ab", false),
            (".*ä.*", "xäy", true),
            ("(?i)chrome", "Chrome", true),
            ("a", "a\n", false),
        ] {
            let read: Regex = regex.parse().expect(regex);
            assert_eq!(read.matches(text), expected, "{regex} {text}");
        }
    }

    #[test]
    fn replacement_substitutes_capture_groups() {
        for (finds, text, before, after) in [
            ("^/service/([^/]+)(/.*)$", r"\2/instance/\1", "/service/foo/v1/api", "/v1/api/instance/foo"),
            ("one", "two", "/xxx/one/yyy/one/zzz", "/xxx/two/yyy/two/zzz"),
            ("(?i)/aaa/", "/bbb/", "/xxx/AAA/yyy", "/xxx/bbb/yyy"),
            ("a", r"$1\\\0", "a", r"$1\a"),
            ("x", "y", "/a", "/a"),
        ] {
            assert_eq!(Replacement::new(finds, text).expect(finds).apply(before), after, "{finds} {text}");
        }
        for (finds, text) in [("(", ""), ("a", r"\1"), ("a", r"\"), ("a", r"\ä"), ("a", &r"\0".repeat(17))] {
            assert!(Replacement::new(finds, text).is_err(), "{finds} {text}");
        }
    }

    #[test]
    fn invalid_or_oversized_regex_is_rejected() {
        for regex in ["a)|(b", "[", r"(a)\1", "((a{100}){100}){100}", "(?x)a # b"] {
            assert!(regex.parse::<Regex>().is_err(), "{regex}");
        }
    }
}
