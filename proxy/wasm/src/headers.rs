//! Header maps, and their proxy-wasm serialization as one block of memory.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};
use isthmus_wire::plugin::{Change, Kind};

/// The most headers of a message. Data planes accept 100 from a client.
const PAIRS_MAX: usize = 1_000;
/// The most bytes of changes between two calls of `take_changes`.
const CHANGES_LEN_MAX: usize = 1024 * 1024;

/// Headers or trailers, with the plug-in's changes since the last `take_changes`.
#[derive(Clone, Debug, Default)]
pub(crate) struct PluginHeaders {
    pairs: Vec<(Bytes, Bytes)>,
    changes: Vec<Change>,
    changes_len: usize,
}

/// There is no room for a change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Full;

impl PluginHeaders {
    /// Parses a header map: the number of pairs, the lengths of all names and values, then the names and values, each
    /// followed by a zero byte. `None` if it is malformed.
    pub(crate) fn read(serialized: &Bytes) -> Option<Self> {
        let number = |index: usize| -> Option<usize> {
            let start = index.checked_mul(4)?;
            let bytes = serialized.get(start..start + 4)?;
            Some(u32::from_le_bytes(bytes.try_into().ok()?) as usize)
        };
        if serialized.is_empty() {
            return Some(Self::default());
        }
        let count = number(0).filter(|count| *count <= PAIRS_MAX)?;
        let mut position = count.checked_mul(8)?.checked_add(4)?;
        let mut text = |length: usize| {
            let end = position.checked_add(length)?;
            let text = (end < serialized.len()).then(|| serialized.slice(position..end))?;
            position = end + 1;
            Some(text)
        };
        let mut pairs = Vec::with_capacity(count);
        for pair in 0..count {
            pairs.push((text(number(1 + 2 * pair)?)?, text(number(2 + 2 * pair)?)?));
        }
        Some(Self { pairs, ..Self::default() })
    }

    /// The length of the output of [`write`](Self::write).
    pub(crate) fn written_len(&self) -> usize {
        4 + self.pairs.iter().map(|(name, value)| name.len() + value.len() + 10).sum::<usize>()
    }

    pub(crate) fn write(&self) -> Vec<u8> {
        let number = |length: usize| u32::try_from(length).unwrap_or(u32::MAX);
        let mut written = Vec::with_capacity(self.written_len());
        written.put_u32_le(number(self.pairs.len()));
        for (name, value) in &self.pairs {
            written.put_u32_le(number(name.len()));
            written.put_u32_le(number(value.len()));
        }
        for text in self.pairs.iter().flat_map(|(name, value)| [name, value]) {
            written.put_slice(text);
            written.put_u8(0);
        }
        written
    }

    pub(crate) fn len(&self) -> usize {
        self.pairs.len()
    }

    /// The first value of a header.
    pub(crate) fn get(&self, name: &[u8]) -> Option<&Bytes> {
        self.pairs.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    pub(crate) fn change(&mut self, kind: Kind, name: &[u8], value: &[u8]) -> Result<(), Full> {
        let name = Bytes::from(name.to_ascii_lowercase());
        let value = Bytes::copy_from_slice(value);
        self.note(kind, name.clone(), value.clone())?;
        let first = self.pairs.iter().position(|(known, _)| *known == name);
        if kind != Kind::Add {
            self.pairs.retain(|(known, _)| *known != name);
        }
        if kind != Kind::Remove {
            let place = first.filter(|_| kind == Kind::Set).unwrap_or(self.pairs.len());
            self.pairs.insert(place, (name, value));
        }
        Ok(())
    }

    /// Replaces all headers with those of `other`.
    pub(crate) fn replace(&mut self, other: Self) -> Result<(), Full> {
        let lower = |(name, value): (Bytes, Bytes)| (Bytes::from(name.to_ascii_lowercase()), value);
        let pairs: Vec<(Bytes, Bytes)> = other.pairs.into_iter().map(lower).collect();
        let names: BTreeSet<&Bytes> = pairs.iter().map(|(name, _)| name).collect();
        let removed: BTreeSet<Bytes> =
            self.pairs.iter().filter(|(name, _)| !names.contains(name)).map(|(name, _)| name.clone()).collect();
        for name in removed {
            self.note(Kind::Remove, name, Bytes::new())?;
        }
        let mut seen = BTreeSet::new();
        for (name, value) in &pairs {
            self.note(if seen.insert(name) { Kind::Set } else { Kind::Add }, name.clone(), value.clone())?;
        }
        self.pairs = pairs;
        Ok(())
    }

    fn note(&mut self, kind: Kind, name: Bytes, value: Bytes) -> Result<(), Full> {
        let length = self.changes_len + name.len() + value.len() + size_of::<Change>();
        if length > CHANGES_LEN_MAX || kind == Kind::Add && self.pairs.len() >= PAIRS_MAX {
            return Err(Full);
        }
        self.changes_len = length;
        self.changes.push(Change { kind: kind.into(), name, value });
        Ok(())
    }

    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        self.changes_len = 0;
        std::mem::take(&mut self.changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> PluginHeaders {
        let pairs = pairs
            .iter()
            .map(|(name, value)| (Bytes::from_static(name.as_bytes()), Bytes::from_static(value.as_bytes())));
        PluginHeaders { pairs: pairs.collect(), ..PluginHeaders::default() }
    }

    #[test]
    fn headers_round_trip_and_truncated_input_is_refused() {
        let written = Bytes::from(headers(&[(":path", "/a"), ("x-empty", "")]).write());
        let read = PluginHeaders::read(&written).expect("own form");
        assert_eq!(read.pairs, headers(&[(":path", "/a"), ("x-empty", "")]).pairs);
        for end in 1..written.len() {
            assert!(PluginHeaders::read(&written.slice(..end)).is_none(), "{end}");
        }
        let boundless = Bytes::from_static(&[255; 64]);
        assert!(PluginHeaders::read(&boundless).is_none() && PluginHeaders::read(&Bytes::new()).is_some());
    }

    #[test]
    fn changes_are_visible_at_once_and_reported_once() {
        let mut headers = headers(&[("a", "1"), ("b", "2"), ("a", "3")]);
        assert_eq!(headers.change(Kind::Set, b"B", b"4"), Ok(()));
        assert_eq!(headers.change(Kind::Add, b"c", b"5"), Ok(()));
        assert_eq!((headers.get(b"b"), headers.len()), (Some(&Bytes::from_static(b"4")), 4));
        assert_eq!((headers.take_changes().len(), headers.take_changes().len()), (2, 0));
        assert_eq!(headers.replace(self::headers(&[("B", "4"), ("d", "1"), ("d", "2")])), Ok(()));
        assert_eq!(headers.pairs, self::headers(&[("b", "4"), ("d", "1"), ("d", "2")]).pairs);
    }

    #[test]
    fn headers_and_their_changes_are_bounded() {
        let mut headers = PluginHeaders::default();
        let added = (0..).take_while(|_| headers.change(Kind::Add, b"a", b"b").is_ok()).count();
        assert_eq!((added, headers.len()), (PAIRS_MAX, PAIRS_MAX));
        headers.take_changes();
        let long = vec![b'b'; CHANGES_LEN_MAX / 4];
        assert_eq!((0..).take_while(|_| headers.change(Kind::Set, b"a", &long).is_ok()).count(), 3);
    }
}
