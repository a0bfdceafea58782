//! Translates the syntax of RE2, in which Istio's and Envoy's users write, where `regex_lite` is stricter.

use super::escape;

/// Unicode's general categories. As with `\w`, only their ASCII characters match: paths and headers have no others.
const CATEGORIES: [(&str, &str); 5] = [("L", "A-Za-z"), ("Lu", "A-Z"), ("Ll", "a-z"), ("N", "0-9"), ("Nd", "0-9")];

/// Returns an expression that matches the same texts, without capture groups.
pub(super) fn translate(written: &str) -> String {
    let mut translated = String::new();
    let mut rest = written;
    // The offset in `translated` of the first member of an open class.
    let mut class: Option<usize> = None;
    let mut follows_class = false;
    while let Some(first) = rest.chars().next() {
        let after = &rest[first.len_utf8()..];
        let is_class = first == '\\' && after.starts_with(['d', 'D', 's', 'S', 'w', 'W', 'p']);
        let (text, length) = match (first, class) {
            ('\\', _) => escaped(after, class.is_some()),
            ('[', None) => {
                let opening = if after.starts_with('^') { "[^" } else { "[" };
                class = Some(translated.len() + opening.len());
                (opening.to_owned(), opening.len())
            }
            ('[', Some(_)) if after.starts_with(':') && after.contains(":]") => {
                let length = rest.find(":]").map_or(1, |end| end + 2);
                (rest[..length].to_owned(), length)
            }
            (']', Some(start)) if translated.len() > start => {
                class = None;
                ("]".to_owned(), 1)
            }
            ('[' | ']' | '&' | '~', Some(_)) => (format!("\\{first}"), 1),
            ('-', Some(_)) if follows_class || translated.ends_with('-') => ("\\-".to_owned(), 1),
            ('(', None) => group(after),
            ('{', None) if !is_repetition(after) => ("\\{".to_owned(), 1),
            _ => (first.to_string(), first.len_utf8()),
        };
        translated.push_str(&text);
        rest = &rest[length..];
        follows_class = is_class;
    }
    translated
}

/// Translates the escape whose backslash stands before `after`. Also returns its length.
fn escaped(after: &str, is_in_class: bool) -> (String, usize) {
    let category = CATEGORIES.iter().find_map(|(name, members)| {
        let written = [format!("p{{{name}}}"), format!("p{name}")];
        Some((written.into_iter().take(3 - name.len()).find(|one| after.starts_with(one.as_str()))?.len(), members))
    });
    match (after.chars().next(), category) {
        (_, Some((length, members))) if is_in_class => ((*members).to_owned(), 1 + length),
        (_, Some((length, members))) => (format!("[{members}]"), 1 + length),
        (Some('Q'), _) => match after[1..].split_once("\\E") {
            Some((literal, _)) => (escape(literal), literal.len() + 4),
            None => (escape(&after[1..]), after.len() + 1),
        },
        (Some('x'), _) if after.starts_with("x{") && after.contains('}') => {
            let length = after.find('}').map_or(1, |end| end + 1);
            (format!("\\{}", &after[..length]), length + 1)
        }
        (Some(sign), _) if sign.is_ascii_punctuation() => (format!("\\x{:02X}", u32::from(sign)), 2),
        (Some(other), _) => (format!("\\{other}"), 1 + other.len_utf8()),
        (None, _) => ("\\".to_owned(), 1),
    }
}

/// Translates the opening of a group whose parenthesis stands before `after`. Also returns its length.
fn group(after: &str) -> (String, usize) {
    let name = after.strip_prefix("?P<").or_else(|| after.strip_prefix("?<")).and_then(|rest| rest.split_once('>'));
    match name.filter(|(name, _)| name.chars().all(|one| one.is_alphanumeric() || one == '_')) {
        Some((_, rest)) => ("(?:".to_owned(), 1 + after.len() - rest.len()),
        None if after.starts_with('?') => ("(".to_owned(), 1),
        None => ("(?:".to_owned(), 1),
    }
}

/// Whether a brace before `after` begins `{2}`, `{2,}` or `{2,5}`. Any other is a literal.
fn is_repetition(after: &str) -> bool {
    let counts = after.split_once('}').map_or("", |(counts, _)| counts);
    let (least, most) = counts.split_once(',').unwrap_or((counts, ""));
    !least.is_empty() && least.bytes().chain(most.bytes()).all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::super::Regex;

    #[test]
    fn expressions_that_re2_accepts_mean_the_same_here() {
        let many_groups = "(a)".repeat(40);
        for (written, matching, other) in [
            (r"[\w-.]+", "a-b.c", "a/b"),
            (r"/users/{id}", "/users/{id}", "/users/7"),
            (r"/x/[a-z0-9_-]{1,255}", "/x/a_b", "/x/"),
            (r".{1,1000}", "a", ""),
            (r"\Q/a.b\E/.*", "/a.b/c", "/axb/c"),
            (r"[\p{L}\pN]+\p{Lu}", "a1B", "a1b"),
            (r"(?P<id>\d+)\<[[]", "7<[", "7<"),
            (r"[]a&&b]{id}", "&{id}", "c{id}"),
            (r"[[:alpha:]]\x{41}{x}", "zA{x}", "1A{x}"),
            (&many_groups, &"a".repeat(40), "a"),
        ] {
            let regex: Regex = written.parse().expect(written);
            assert_eq!((regex.matches(matching), regex.matches(other)), (true, false), "{written}");
        }
    }

    #[test]
    fn expressions_that_re2_refuses_are_refused() {
        for written in ["(?=a)b", "(?<!a)b", r"(a)\1", "a)|(b", "[a", "*", "\\", r"\p{Greek}", "é(?<é"] {
            assert!(written.parse::<Regex>().is_err(), "{written}");
        }
    }
}
