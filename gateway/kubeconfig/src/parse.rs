//! Parses a kubeconfig file as leniently as Go does: the last duplicate key wins, empty fields are treated as absent,
//! and base64 may contain line breaks.

use std::path::Path;

use kube::config::Kubeconfig;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

/// The fields that name a file, relative to the kubeconfig.
const PATH_FIELDS: [&str; 4] = ["certificate-authority", "client-certificate", "client-key", "tokenFile"];
/// The fields in which an empty string is a valid value, and is not treated as absent.
const MAY_BE_EMPTY: [&str; 2] = ["name", "value"];

/// Parses the `bytes` of a file in `directory`.
pub(crate) fn parse(bytes: &[u8], directory: &Path) -> anyhow::Result<Kubeconfig> {
    // Omit source snippets from errors, because the surrounding lines may contain secrets.
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins, with_snippet: false };
    let documents: Vec<Value> = serde_saphyr::from_multiple_with_options(&decode(bytes), options)?;
    documents.into_iter().try_fold(Kubeconfig::default(), |all, mut document| {
        anyhow::ensure!(document.is_object(), "the file is not a YAML mapping: check that it is a kubeconfig");
        normalize("", &mut document, directory);
        Ok(all.merge(serde_json::from_value(document)?)?)
    })
}

/// Decodes `bytes` as UTF-16 if they begin with its byte order mark, as PowerShell's files do, and otherwise as UTF-8.
fn decode(bytes: &[u8]) -> String {
    let (units, unit): (_, fn([u8; 2]) -> u16) = match bytes {
        [0xFF, 0xFE, rest @ ..] => (rest, u16::from_le_bytes),
        [0xFE, 0xFF, rest @ ..] => (rest, u16::from_be_bytes),
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    String::from_utf16_lossy(&units.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
}

fn normalize(key: &str, value: &mut Value, directory: &Path) {
    match value {
        // Leave extensions unchanged, because they are passed to login plug-ins.
        _ if key == "extensions" => {}
        Value::Object(fields) => {
            fields.retain(|key, value| !value.is_null() && (value != "" || MAY_BE_EMPTY.contains(&key.as_str())));
            fields.iter_mut().for_each(|(key, value)| normalize(key, value, directory));
            if key == "context" {
                fields.entry("cluster").or_insert("".into());
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| normalize("", item, directory)),
        Value::Number(number) => *value = number.to_string().into(),
        Value::String(text) if key.ends_with("-data") => text.retain(|character| !character.is_whitespace()),
        Value::String(text) if key == "server" && !text.contains("://") => text.insert_str(0, "https://"),
        Value::String(text) if PATH_FIELDS.contains(&key) || key == "command" && text.contains('/') => {
            *text = directory.join(&text).display().to_string();
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const EDITED: &str = "\u{feff}current-context: a\r\ncurrent-context: ''
clusters: [{name: 1, cluster: {server: 'a:6443', tls-server-name: '', certificate-authority-data: \"YW\\nJj\"}}]
contexts: [{name: a, context: {user: a}}]
users: [{name: a, user: {client-key: a.key, auth-provider: {name: gcp, config: null}}}]";

    #[test]
    fn kubeconfig_with_duplicate_keys_and_empty_fields_parses_in_utf8_and_utf16() {
        for bytes in [EDITED.into(), EDITED.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()] {
            let read = json!(parse(&bytes, Path::new("/kube")).expect("valid"));
            let cluster = json!({ "server": "https://a:6443", "certificate-authority-data": "YWJj" });
            assert_eq!(read["clusters"], json!([{ "name": "1", "cluster": cluster }]));
            assert_eq!(read["users"][0]["user"]["client-key"], "/kube/a.key");
            assert_eq!(read["current-context"], Value::Null);
        }
        assert!(parse(b"", Path::new("")).expect("valid").contexts.is_empty());
    }

    #[test]
    fn parse_error_does_not_quote_secrets() {
        for text in ["token: secret\n  a: [", "secret"] {
            let error = parse(text.as_bytes(), Path::new("")).expect_err("invalid");
            assert!(!format!("{error:#}").contains("secret"), "{error}");
        }
    }
}
