//! Names in namespaces: `shop/reviews`, or `reviews` with `-n shop`.

use std::fmt::Display;
use std::str::FromStr;

use isthmus_model::name::Label;
use serde_json::Value;

use crate::CliError;

/// The value of `-n`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Namespace(pub(crate) Option<Label>);

impl Namespace {
    /// Parses the name of a service or workload. A name's own namespace has priority over `-n`.
    pub(crate) fn qualify<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T, CliError> {
        let full = match &self.0 {
            _ if name.contains('/') => name.to_owned(),
            Some(namespace) => format!("{namespace}/{name}"),
            None => {
                let remedy = format!("write NAMESPACE/{name}, or give -n NAMESPACE");
                return Err(CliError::Usage(format!("{name:?} has no namespace: {remedy}")));
            }
        };
        full.parse().map_err(|error| CliError::Usage(format!("{name:?}: {error}")))
    }

    /// As [`qualify`](Self::qualify), for a name that may be left out.
    pub(crate) fn qualify_any<T: FromStr<Err: Display>>(&self, name: Option<&str>) -> Result<Option<T>, CliError> {
        name.map(|name| self.qualify(name)).transpose()
    }

    /// Keeps the rows of a list in which one of `fields` is a name in this namespace. Without `-n`, keeps all.
    pub(crate) fn filter(&self, rows: &mut Value, fields: &[&str]) {
        let (Some(namespace), Some(rows)) = (&self.0, rows.as_array_mut()) else { return };
        let prefix = format!("{namespace}/");
        rows.retain(|row| fields.iter().any(|field| row[field].as_str().is_some_and(|name| name.starts_with(&prefix))));
    }
}
