//! A tuple on the left of `=` takes apart one value; it does not join unrelated ones.

use crate::{assert_none, read, short, sources};

/// Returns the text after the tuple with which `code` begins, or `None` if it does not begin with one.
fn after_tuple(code: &str) -> Option<&str> {
    let mut rest = code.strip_prefix('(')?;
    let mut depth = 0;
    let mut has_comma = false;
    loop {
        let mut chars = rest.chars();
        let next = chars.next()?;
        rest = chars.as_str();
        match next {
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' if depth == 0 => return has_comma.then_some(rest),
            ')' | ']' | '}' => depth -= 1,
            ',' if depth == 0 => has_comma = true,
            '"' => rest = after_string(rest)?,
            // Skip a character literal such as `'('`. A lifetime has no closing quote.
            '\'' if rest.get(1..2) == Some("'") => rest = &rest[2..],
            _ => {}
        }
    }
}

/// Returns the text after the quote that closes a string literal. `code` begins after the opening quote.
fn after_string(code: &str) -> Option<&str> {
    let mut chars = code.chars();
    loop {
        match chars.next()? {
            '"' => return Some(chars.as_str()),
            '\\' => _ = chars.next(),
            _ => {}
        }
    }
}

/// Returns the text after the value, if `code` begins with a tuple to which a tuple or a default is assigned.
fn after_tuple_assignment(code: &str) -> Option<&str> {
    let mut rest = after_tuple(code)?;
    if let Some(annotation) = rest.strip_prefix(": ") {
        rest = after_tuple(annotation)?;
    }
    let value = rest.strip_prefix(" =")?.trim_start();
    value.strip_prefix("Default::default()").or_else(|| after_tuple(value))
}

/// Returns the numbers of the lines at which a statement joins values in a tuple only to take them apart again.
fn lines_with_joined_values(code: &str) -> Vec<usize> {
    let mut lines = Vec::new();
    for (at, _) in code.match_indices(" (") {
        let before = &code[..at];
        let line = before.rsplit('\n').next().unwrap_or_default();
        let is_type = line.ends_with(':');
        if is_type || line.trim_start().starts_with("//") {
            continue;
        }

        // In `if let` and `let ... else`, the expression goes on after the value. They test several values at once.
        let rest = after_tuple_assignment(&code[at + 1..]);
        if rest.is_some_and(|rest| rest.trim_start().starts_with([';', ',', ')', '}'])) {
            lines.push(before.matches('\n').count() + 1);
        }
    }
    lines
}

#[test]
fn unrelated_values_have_a_statement_each() {
    let mut offenders = Vec::new();
    // This file has examples.
    for path in sources().filter(|path| !path.ends_with("tidy/tuples.rs")) {
        let lines = lines_with_joined_values(&read(&path));
        offenders.extend(lines.iter().map(|line| format!("{}:{line}", short(&path))));
    }
    assert_none(&offenders, "bind or assign each value in its own statement");
}

#[test]
fn only_tuples_that_join_values_are_refused() {
    let refused = [
        "let (a, b) = (x, y);",
        "let ((tx, rx), c) =\n    (channel(), y);",
        "let (a, b): (u8, _) = (x, y);",
        "let (a, b) = Default::default();",
        r#"let (a, b) = (")\"", '(');"#,
        "Some(x) => (self.a, self.b) = (x, y),",
        "update(|to| (to.a, to.b) = (x, y));",
    ];
    for code in refused {
        assert_eq!(lines_with_joined_values(code), [1], "{code}");
    }

    let allowed = [
        "let (tx, rx) = channel();",
        "let (a, b) = (x, y).into();",
        "let (a, b) = (*pair);",
        "let (Some(a), Some(b)) = (x, y) else { return };",
        "if let (Some(a), Some(b)) = (x, y) {}",
        "const PAIR: (u8, u8) = (1, 2);",
        "// (a, b) = (x, y);",
    ];
    for code in allowed {
        assert!(lines_with_joined_values(code).is_empty(), "{code}");
    }
}
