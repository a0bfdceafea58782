//! JSON decoding that rejects records which this version does not fully understand.
//!
//! Log entries and Raft messages are JSON, because people and later versions can read it. They are few and small.
//!
//! Replicated data must mean the same to all replicas. Skipping a field that a newer version wrote would make the
//! registries diverge, so a record is accepted only if encoding it again loses nothing. The reverse is harmless: a
//! field that an older version did not know gets its default.

use std::io::{self, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The reason that a record is rejected.
#[derive(Debug, thiserror::Error)]
pub enum NotUnderstood {
    /// The record does not parse: it is damaged, or of a kind that only a newer version knows.
    #[error("isthmus {VERSION} does not understand it ({0}): a newer version wrote it, upgrade this gateway")]
    Unreadable(#[from] serde_json::Error),
    /// A part of the record would be lost.
    #[error("isthmus {VERSION} does not know `{0}` in it: a newer version wrote it, upgrade this gateway")]
    Unknown(String),
}

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Reads a record.
///
/// # Errors
/// [`NotUnderstood`].
pub(crate) fn read<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, NotUnderstood> {
    let record: T = serde_json::from_slice(bytes)?;
    // Fast path: a record written by the same version encodes to the same bytes.
    if !reencodes_identically(&record, bytes) {
        let ours = serde_json::to_value(&record)?;
        let theirs = serde_json::from_slice(bytes)?;
        if let Some(path) = first_lost_field(&ours, &theirs) {
            return Err(NotUnderstood::Unknown(path));
        }
    }
    Ok(record)
}

fn reencodes_identically<T: Serialize>(record: &T, bytes: &[u8]) -> bool {
    let mut left = ComparingWriter(bytes);
    serde_json::to_writer(&mut left, record).is_ok() && left.0.is_empty()
}

/// A writer that accepts only the expected bytes.
struct ComparingWriter<'a>(&'a [u8]);

impl Write for ComparingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.strip_prefix(bytes).ok_or(io::ErrorKind::InvalidData)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the path of the first part of `theirs` that `ours` lacks. Empty values carry no information and may be
/// omitted.
fn first_lost_field(ours: &Value, theirs: &Value) -> Option<String> {
    match (ours, theirs) {
        (Value::Object(ours), Value::Object(theirs)) => theirs.iter().find_map(|(name, theirs)| {
            let within = match ours.get(name) {
                Some(ours) => first_lost_field(ours, theirs)?,
                None if is_empty(theirs) => return None,
                None => String::new(),
            };
            Some(field_path(name, &within))
        }),
        (Value::Array(ours), Value::Array(theirs)) if ours.len() == theirs.len() => {
            let pairs = ours.iter().zip(theirs).enumerate();
            pairs.into_iter().find_map(|(place, (ours, theirs))| {
                Some(field_path(&place.to_string(), &first_lost_field(ours, theirs)?))
            })
        }
        _ => (ours != theirs).then(String::new),
    }
}

fn field_path(name: &str, subpath: &str) -> String {
    if subpath.is_empty() { name.to_owned() } else { format!("{name}.{subpath}") }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Inner {
        name: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        list: Vec<u8>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind", rename_all = "snake_case")]
    enum Record {
        One {
            inner: Vec<Inner>,
            #[serde(default)]
            added: Option<u32>,
        },
        Two,
    }

    fn verdict(text: &str) -> Result<Record, String> {
        read(text.as_bytes()).map_err(|error: NotUnderstood| error.to_string())
    }

    #[test]
    fn decoding_defaults_missing_fields_and_ignores_order_and_whitespace() {
        let read = Record::One { inner: vec![Inner { name: "a".to_owned(), list: vec![] }], added: None };
        for text in [
            r#"{"kind":"one","inner":[{"name":"a"}],"added":null}"#,
            r#"{"kind":"one","inner":[{"name":"a"}]}"#,
            r#"{ "inner": [{"list": [], "name": "a"}], "kind": "one" }"#,
        ] {
            assert_eq!(verdict(text).as_ref(), Ok(&read), "{text}");
        }
        assert_eq!(verdict(r#"{"kind":"two","later":null}"#), Ok(Record::Two), "what is empty says nothing");
    }

    #[test]
    fn decode_error_names_the_unknown_field() {
        for (text, what) in [
            (r#"{"kind":"one","inner":[{"name":"a","weight":5}]}"#, "`inner.0.weight`"),
            (r#"{"kind":"two","later":false}"#, "`later`"),
            (r#"{"kind":"three"}"#, "unknown variant `three`"),
            (r#"{"kind":"one"}"#, "missing field `inner`"),
        ] {
            let refused = verdict(text).expect_err(text);
            assert!(refused.contains(what) && refused.contains("upgrade this gateway"), "{text}: {refused}");
        }
    }
}
