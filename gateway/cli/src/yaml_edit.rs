//! Edits top-level keys in the first document of a YAML file that an operator edits too.
//!
//! The edits work on lines, because parsing and serializing would lose comments. They need a block mapping whose keys
//! are not indented.

/// Sets `key` to the YAML text `value`. A new key goes to the end of the document.
pub(crate) fn with_value(text: &str, key: &str, value: &str) -> String {
    replace_entry(text, key, Some(format!("{key}: {value}")))
}

/// Removes `key` and its value.
pub(crate) fn without_key(text: &str, key: &str) -> String {
    replace_entry(text, key, None)
}

fn replace_entry(text: &str, key: &str, entry: Option<String>) -> String {
    let mut entry = entry.as_deref();
    let mut lines = text.lines().peekable();
    let mut edited = Vec::new();
    let mut current_key = None;
    while let Some(line) = lines.next_if(|line| current_key.is_none() || !is_document_marker(line)) {
        current_key = key_of(line).or(current_key);
        let has_content = !line.trim().is_empty() && !line.trim_start().starts_with('#');
        if current_key == Some(key) && has_content {
            edited.extend(entry.take());
        } else {
            edited.push(line);
        }
    }
    edited.extend(entry);
    edited.extend(lines);
    edited.join("\n") + "\n"
}

fn is_document_marker(line: &str) -> bool {
    line.starts_with("---") || line.starts_with("...")
}

/// Returns the key, if the line begins a top-level entry.
fn key_of(line: &str) -> Option<&str> {
    let (key, _) = line.trim_start_matches('\u{feff}').split_once(':')?;
    Some(key.trim_end().trim_matches(['"', '\''])).filter(|key| key.starts_with(char::is_alphabetic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_comments_quoted_keys_and_further_documents() {
        let text = "---\na:\n- 1\n\n# Why b.\n\"b\": 2 # two\n---\na: 3\n";
        assert_eq!(with_value(text, "a", "[4]"), text.replace("a:\n- 1", "a: [4]"));
        assert_eq!(with_value(text, "c", "5"), text.replace("two\n", "two\nc: 5\n"));
        assert_eq!(without_key(text, "b"), text.replace("\"b\": 2 # two\n", ""));
        assert_eq!(without_key(text, "c"), text);
    }
}
