//! The lines of a YAML document's fields, for errors that name a field by its path.

use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_saphyr::Spanned;

/// The fields of a mapping, or the items of a sequence. A scalar has none.
#[derive(Default)]
pub(super) struct Outline(Vec<OutlineEntry>);

struct OutlineEntry {
    /// The field's name, or the item's index.
    name: String,
    /// The line in the document, from 1.
    line: u32,
    inner: Outline,
}

impl Outline {
    /// Returns the line of the field at `path`, or of the deepest one on the way there.
    pub(super) fn line_at(&self, path: &[String]) -> Option<u32> {
        let (name, rest) = path.split_first()?;
        let entry = self.0.iter().find(|entry| entry.name == *name)?;
        entry.inner.line_at(rest).or(Some(entry.line))
    }
}

fn line<T>(node: &Spanned<T>) -> u32 {
    u32::try_from(node.referenced.line()).unwrap_or(u32::MAX)
}

impl<'de> Deserialize<'de> for Outline {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for Outline {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((name, inner)) = fields.next_entry::<Spanned<String>, Self>()? {
            self.0.push(OutlineEntry { line: line(&name), name: name.value, inner });
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Self, A::Error> {
        while let Some(item) = items.next_element::<Spanned<Self>>()? {
            self.0.push(OutlineEntry { name: self.0.len().to_string(), line: line(&item), inner: item.value });
        }
        Ok(self)
    }

    fn visit_unit<E: Error>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }
}
