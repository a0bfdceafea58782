//! Header changes requested by an external service (`HeaderValueOption` in Envoy).

use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use isthmus_model::rules::http::valid;
use isthmus_wire::ext_authz::{AppendAction, HeaderValueOption};

/// Header changes. Never includes the headers that data planes vouch for.
#[derive(Default)]
pub(super) struct HeaderMutations {
    remove: Vec<HeaderName>,
    put: Vec<(MutationKind, HeaderName, HeaderValue)>,
}

#[derive(Clone, Copy)]
pub(super) enum MutationKind {
    Set,
    Append,
    AddIfAbsent,
    SetIfPresent,
}

impl HeaderMutations {
    /// Applies the same `change` to each of `headers`.
    pub(super) fn for_each_header(change: MutationKind, headers: Vec<(HeaderName, HeaderValue)>) -> Self {
        let put = headers.into_iter().map(|(name, value)| (change, name, value)).collect();
        Self { remove: Vec::new(), put }
    }

    pub(super) fn from_options(options: Vec<HeaderValueOption>) -> Self {
        let put = options.into_iter().filter_map(|option| {
            let action = option.append_action();
            let header = option.header?;
            let change = match action {
                AppendAction::AppendIfExistsOrAdd if option.append.is_some_and(|append| append.value) => {
                    MutationKind::Append
                }
                AppendAction::AppendIfExistsOrAdd | AppendAction::OverwriteIfExistsOrAdd => MutationKind::Set,
                AppendAction::AddIfAbsent => MutationKind::AddIfAbsent,
                AppendAction::OverwriteIfExists => MutationKind::SetIfPresent,
            };
            let value = if header.raw_value.is_empty() { header.value.into_bytes() } else { header.raw_value };
            Some((change, writable_name(&header.key)?, HeaderValue::from_bytes(&value).ok()?))
        });
        let mut put: Vec<_> = put.collect();
        // Appends are applied last, as in Envoy's `ext_authz`.
        put.sort_by_key(|(change, ..)| matches!(change, MutationKind::Append));
        Self { remove: Vec::new(), put }
    }

    /// Adapts the changes to a future response, whose headers are not known yet.
    pub(super) fn for_later(mut self) -> Self {
        for (change, ..) in &mut self.put {
            if matches!(change, MutationKind::SetIfPresent | MutationKind::AddIfAbsent) {
                *change = MutationKind::Set;
            }
        }
        self
    }

    /// Returns the changes as the headers of a new response. Names may repeat.
    pub(super) fn into_headers(self) -> Vec<(HeaderName, HeaderValue)> {
        self.put.into_iter().map(|(_, name, value)| (name, value)).collect()
    }

    /// Also removes these headers, before the other changes.
    pub(super) fn with_removed(self, removed: &[String]) -> Self {
        Self { remove: removed.iter().filter_map(|name| writable_name(name)).collect(), ..self }
    }

    pub(super) fn apply(self, headers: &mut HeaderMap) {
        for name in self.remove {
            headers.remove(name);
        }
        for (change, name, value) in self.put {
            match (change, headers.contains_key(&name)) {
                (MutationKind::Set, _) | (MutationKind::SetIfPresent, true) => drop(headers.try_insert(name, value)),
                (MutationKind::Append, _) | (MutationKind::AddIfAbsent, false) => drop(headers.try_append(name, value)),
                (MutationKind::SetIfPresent, false) | (MutationKind::AddIfAbsent, true) => {}
            }
        }
    }
}

/// Parses a header name, if external services may write that header.
pub(super) fn writable_name(name: &str) -> Option<HeaderName> {
    valid::writable(name).ok()?.parse().ok()
}

/// Replaces the path and query of `target`, and keeps its authority.
pub(super) fn with_path_and_query(path: PathAndQuery, target: Uri) -> Result<Uri, http::uri::InvalidUriParts> {
    let mut parts = target.into_parts();
    parts.path_and_query = Some(path);
    Uri::from_parts(parts)
}

/// Parses a final status, from 200 to 599.
pub(super) fn final_status(code: u16) -> Option<StatusCode> {
    StatusCode::from_u16(code).ok().filter(|status| (200..600).contains(&status.as_u16()))
}

#[cfg(test)]
mod tests {
    use isthmus_wire::ext_authz::{BoolValue, HeaderValue as Value};

    use super::*;

    #[test]
    fn header_mutation_follows_its_append_action() {
        let option = |key: &str, append: bool, action: AppendAction| HeaderValueOption {
            header: Some(Value { key: key.to_owned(), value: "new".to_owned(), raw_value: Vec::new() }),
            append: append.then_some(BoolValue { value: true }),
            append_action: action.into(),
        };
        for (append, action, with_one, with_none) in [
            (false, AppendAction::AppendIfExistsOrAdd, "new", "new"),
            (true, AppendAction::AppendIfExistsOrAdd, "old new", "new"),
            (false, AppendAction::OverwriteIfExistsOrAdd, "new", "new"),
            (false, AppendAction::AddIfAbsent, "old", "new"),
            (false, AppendAction::OverwriteIfExists, "new", ""),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-there", HeaderValue::from_static("old"));
            HeaderMutations::from_options(vec![option("x-there", append, action), option("x-absent", append, action)])
                .apply(&mut headers);
            let all = |name: &str| -> Vec<&str> {
                headers.get_all(name).iter().map(|value| value.to_str().expect("text")).collect()
            };
            assert_eq!(
                (all("x-there").join(" "), all("x-absent").join(" ")),
                (with_one.to_owned(), with_none.to_owned())
            );
        }
    }
}
