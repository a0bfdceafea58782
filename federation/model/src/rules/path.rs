//! The path of a request: the form that is forwarded, and the canonical form that rules compare.
//!
//! Applications get the path as the client wrote it, because `//`, `%41` and `%2F` are significant to object stores and
//! image proxies. Rules compare a canonical form: unreserved characters decoded and dot segments removed (RFC 3986
//! §6.2.2), and repeated slashes merged.
//!
//! Dot segments are the exception, because `/public/../admin` must not escape a rule for `/public`: a path that has
//! them is forwarded in canonical form. A dot segment that only some applications see, because they decode once more or
//! strip path parameters, is an error.

use std::borrow::Cow;

/// The reason for rejecting a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// The path does not begin with a slash.
    #[error("the path does not begin with a slash")]
    NotAbsolute,
    /// A byte that is not allowed in a path, or a percent sign without two hexadecimal digits.
    #[error("the path has a character that is not allowed, or a % without two hexadecimal digits")]
    Malformed,
    /// A dot segment hidden by characters that only some applications treat as a slash or as the end of a segment.
    #[error("the path hides a segment of dots behind an encoded slash, a backslash or a semicolon")]
    Ambiguous,
}

/// A request's path, in its forwarded and canonical forms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestPath<'a> {
    written: Cow<'a, str>,
    canonical: Cow<'a, str>,
}

impl<'a> RequestPath<'a> {
    /// Parses `path`, which must not include the query.
    ///
    /// # Errors
    /// [`PathError`].
    pub fn read(path: &'a str) -> Result<Self, PathError> {
        if is_plain(path) {
            return Ok(Self { written: Cow::Borrowed(path), canonical: Cow::Borrowed(path) });
        }
        let canonical = canonical(path)?;
        let has_dots = decode_unreserved(path)?.split('/').any(|segment| matches!(segment, "." | ".."));
        let written = if has_dots { canonical.clone() } else { Cow::Borrowed(path) };
        Ok(Self { written, canonical })
    }

    /// Returns the path to forward.
    #[must_use]
    pub fn written(&self) -> &str {
        &self.written
    }

    /// Returns the path that rules compare.
    #[must_use]
    pub fn canonical(&self) -> &str {
        &self.canonical
    }

    /// Returns the canonical form with repeated slashes kept: they are significant to some applications.
    #[must_use]
    pub fn with_all_slashes(&self) -> Cow<'_, str> {
        if self.written.contains("//") {
            decode_unreserved(&self.written).unwrap_or(Cow::Borrowed(&self.canonical))
        } else {
            Cow::Borrowed(&self.canonical)
        }
    }

    /// Returns the path to forward, if it differs from the original.
    #[must_use]
    pub fn into_changed(self) -> Option<String> {
        match self.written {
            Cow::Owned(resolved) => Some(resolved),
            Cow::Borrowed(_) => None,
        }
    }
}

/// Returns the rest of `written` after as many segments as the canonical `prefix` has.
#[must_use]
pub fn after_segments<'a>(prefix: &str, written: &'a str) -> &'a str {
    let mut rest = written;
    for _ in prefix.split('/').filter(|segment| !segment.is_empty()) {
        let segment = rest.trim_start_matches('/');
        rest = segment.find('/').map_or("", |end| &segment[end..]);
    }
    rest
}

/// Strips the canonical prefix `start` from the raw path `written`, in which the client may have percent-encoded
/// characters or repeated slashes. Returns the rest.
#[must_use]
pub fn strip_canonical_prefix<'a>(start: &str, written: &'a str) -> &'a str {
    let mut rest = written;
    let mut wanted = start.chars().peekable();
    while let Some(character) = wanted.next() {
        let length = match character {
            '/' if wanted.peek().is_some() => rest.len() - rest.trim_start_matches('/').len(),
            unreserved if unreserved != '%' && rest.starts_with('%') => "%00".len(),
            other => other.len_utf8(),
        };
        rest = rest.get(length..).unwrap_or_default();
    }
    rest
}

/// Whether all applications interpret the path in the same way. This is the fast path: it runs for every request, and
/// most paths pass.
fn is_plain(path: &str) -> bool {
    let mut last = b' ';
    let mut is_plain = |byte: u8| {
        let before = std::mem::replace(&mut last, byte);
        byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_') || (matches!(byte, b'/' | b'.') && before != b'/')
    };
    path.starts_with('/') && path.bytes().all(&mut is_plain)
}

/// Returns the canonical form of `path`, which must not include the query.
///
/// # Errors
/// [`PathError`].
pub fn canonical(path: &str) -> Result<Cow<'_, str>, PathError> {
    let decoded = decode_unreserved(path)?;
    let Some(rest) = decoded.strip_prefix('/') else { return Err(PathError::NotAbsolute) };
    if rest.split('/').any(hides_dots) {
        return Err(PathError::Ambiguous);
    }
    let plain = rest.is_empty() || rest.split('/').all(|segment| !matches!(segment, "" | "." | ".."));
    let trailing = rest.strip_suffix('/').filter(|rest| !rest.is_empty());
    let tidy = trailing.is_some_and(|rest| rest.split('/').all(|segment| !matches!(segment, "" | "." | "..")));
    if plain || tidy {
        return Ok(decoded);
    }
    let mut kept: Vec<&str> = Vec::new();
    for segment in rest.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(kept.pop()),
            segment => kept.push(segment),
        }
    }
    let directory = matches!(rest.rsplit('/').next(), Some("" | "." | ".."));
    let mut written = String::with_capacity(decoded.len());
    for segment in &kept {
        written.push('/');
        written.push_str(segment);
    }
    if directory || kept.is_empty() {
        written.push('/');
    }
    Ok(Cow::Owned(written))
}

/// Decodes percent-encoded unreserved characters, and converts the hexadecimal digits of other escapes to upper case.
fn decode_unreserved(path: &str) -> Result<Cow<'_, str>, PathError> {
    if path.bytes().any(|byte| byte.is_ascii_control() || byte == b' ' || matches!(byte, b'#' | b'?')) {
        return Err(PathError::Malformed);
    }
    if !path.contains('%') {
        return Ok(Cow::Borrowed(path));
    }
    let mut written = String::with_capacity(path.len());
    let mut parts = path.split('%');
    written.push_str(parts.next().unwrap_or_default());
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).ok_or(PathError::Malformed)?;
        if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(PathError::Malformed);
        }
        let byte = u8::from_str_radix(digits, 16).map_err(|_| PathError::Malformed)?;
        match char::from(byte) {
            '\0' => return Err(PathError::Malformed),
            unreserved if unreserved.is_ascii_alphanumeric() || "-._~".contains(unreserved) => written.push(unreserved),
            _ => {
                written.push('%');
                written.push_str(&digits.to_ascii_uppercase());
            }
        }
        written.push_str(rest);
    }
    Ok(Cow::Owned(written))
}

/// Whether the segment hides a dot segment that an application would see if it treated `%2F`, `%5C` or a backslash as a
/// slash, or cut segments at a semicolon.
fn hides_dots(segment: &str) -> bool {
    if matches!(segment, "." | "..") || !segment.contains(['%', '\\', ';']) {
        return false;
    }
    let unified = segment.replace("%2F", "/").replace("%5C", "/").replace('\\', "/").replace("%3B", ";");
    unified.split('/').any(|part| matches!(part.split(';').next(), Some("." | "..")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn paths_are_normalized_to_one_canonical_form() {
        for (path, expected) in [
            ("/", "/"),
            ("/a/b", "/a/b"),
            ("/a/b/", "/a/b/"),
            ("//a///b//", "/a/b/"),
            ("/a/./b/../c", "/a/c"),
            ("/a/..", "/"),
            ("/a/b/..", "/a/"),
            ("/a/b/.", "/a/b/"),
            ("/../../a", "/a"),
            ("/%61/%2e%2E/b", "/b"),
            ("/a%2fb", "/a%2Fb"),
            ("/a;v=1/b", "/a;v=1/b"),
            ("/...", "/..."),
            ("/%c3%a4", "/%C3%A4"),
            ("/ä", "/ä"),
        ] {
            assert_eq!(canonical(path).as_deref(), Ok(expected), "{path}");
        }
    }

    #[test]
    fn malformed_and_ambiguous_paths_are_rejected() {
        for (path, expected) in [
            ("", PathError::NotAbsolute),
            ("a", PathError::NotAbsolute),
            ("/%", PathError::Malformed),
            ("/%2", PathError::Malformed),
            ("/%+1", PathError::Malformed),
            ("/%00", PathError::Malformed),
            ("/a#b", PathError::Malformed),
            ("/a%2f..%2fb", PathError::Ambiguous),
            ("/a%2F%2e%2e", PathError::Ambiguous),
            ("/..%5cb", PathError::Ambiguous),
            ("/a\\..\\b", PathError::Ambiguous),
            ("/..;/b", PathError::Ambiguous),
            ("/a/.;x=1/b", PathError::Ambiguous),
            ("/..%3bx/b", PathError::Ambiguous),
        ] {
            assert_eq!(canonical(path), Err(expected), "{path}");
        }
    }

    #[test]
    fn path_is_forwarded_unchanged_unless_it_has_dot_segments() {
        for (path, written, canonical, judged) in [
            ("/a//b/%41%2fc", "/a//b/%41%2fc", "/a/b/A%2Fc", "/a//b/A%2Fc"),
            (
                "/fit/https://example.com/x",
                "/fit/https://example.com/x",
                "/fit/https:/example.com/x",
                "/fit/https://example.com/x",
            ),
            ("/public//../admin", "/admin", "/admin", "/admin"),
            ("/a/%2e/b", "/a/b", "/a/b", "/a/b"),
            ("/a", "/a", "/a", "/a"),
        ] {
            let read = RequestPath::read(path).expect("a path");
            assert_eq!((read.written(), read.canonical(), &*read.with_all_slashes()), (written, canonical, judged));
            assert_eq!(read.into_changed().as_deref(), (path != written).then_some(written), "{path}");
        }
        assert_eq!(after_segments("/a/b", "//a/%62//c/%41"), "//c/%41");
        assert_eq!(
            [after_segments("/", "/a"), after_segments("/a/", "/a"), after_segments("/a", "/a/")],
            ["/a", "", "/"]
        );
    }

    proptest! {
        #[test]
        fn a_plain_path_is_its_own_canonical_form(path in "/([a.%;-]|/){0,12}") {
            if is_plain(&path) {
                prop_assert_eq!(canonical(&path), Ok(Cow::Borrowed(&*path)));
            }
        }

        #[test]
        fn canonicalization_is_idempotent(path in "/([a.;%/\\\\]|%2[eEfF]|%5c|%41|b){0,24}") {
            if let Ok(once) = canonical(&path) {
                prop_assert_eq!(canonical(&once), Ok(once.clone()));
                prop_assert!(once.starts_with('/') && !once.contains("//"));
                prop_assert!(once.split('/').all(|segment| segment != "." && segment != ".."));
            }
        }

        /// A path cannot escape its directory even in an application that decodes everything, treats backslashes as
        /// slashes and strips path parameters.
        #[test]
        fn canonical_path_cannot_escape_its_directory(rest in "([a.;/\\\\]|%2[eEfF]|%5[cC]|%3[bB]|b){0,24}") {
            let path = format!("/public/{rest}");
            let Ok(once) = canonical(&path) else { return Ok(()) };
            if !once.starts_with("/public/") {
                return Ok(());
            }
            let lower = once.to_lowercase();
            let eager = lower.replace("%2e", ".").replace("%2f", "/").replace("%5c", "/").replace("%3b", ";");
            let eager = eager.replace('\\', "/");
            let mut depth = 0_i32;
            for segment in eager.split('/').skip(1) {
                match segment.split(';').next().unwrap_or_default() {
                    "" | "." => {}
                    ".." => depth -= 1,
                    _ => depth += 1,
                }
                prop_assert!(depth >= 0, "{once}");
            }
        }
    }
}
