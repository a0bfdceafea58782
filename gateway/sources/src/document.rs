//! Parses the bytes of one file into objects with line numbers.
//!
//! The file is split at its document markers before parsing, so that a broken document does not affect the others and
//! lines count from the top of the file. The split is exact: YAML allows `---` or `...` at the start of a line nowhere
//! else, not even within a quoted or block scalar (YAML 1.2.2 §9.1.2). JSON is YAML and has one document. `%`
//! directives are ignored: no manifest needs them.

mod outline;
mod salvage;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use outline::Outline;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::{DuplicateKeyPolicy, MessageFormatter, Options, UserMessageFormatter};

use crate::annotations;
use crate::kube::gateways;
use crate::object::{self, FieldError, ManifestClass, Object, ObjectKey, ReadOptions, fallback, short_form};
use crate::problem::{Problem, ProblemSeverity, Problems, printable};

/// The most documents and list items in one file. A file of the maximum size holds about this many of realistic length.
pub(crate) const DOCUMENTS_PER_FILE_MAX: usize = 2_000;
/// The most problems kept per file. Further problems appear once these are fixed.
pub(crate) const PROBLEMS_PER_FILE_MAX: usize = 20;
/// The most parser events per document: more than a full EndpointSlice needs (about 20 for each of 1,000 endpoints).
const YAML_EVENTS_MAX: usize = 200_000;
/// The maximum nesting of collections: Kubernetes objects nest about ten deep. Also bounds the parser's stack.
const YAML_DEPTH_MAX: usize = 32;
/// The most aliases per document: anchors are a convenience for a handful of repetitions.
const YAML_ALIASES_MAX: usize = 500;
/// The most events that aliases may expand to, so that nested aliases cannot multiply ("billion laughs").
const YAML_ALIAS_EVENTS_MAX: usize = 20_000;

/// The result of parsing a file.
#[derive(Debug, Default)]
pub(crate) struct ParsedFile {
    /// The valid objects, in file order.
    pub(crate) accepted: Vec<ValidObject>,
    /// The invalid objects, each with the fallback that applies in its place.
    pub(crate) broken: BTreeMap<ObjectKey, Option<Object>>,
    /// Whether part of the file could not be attributed to any object.
    pub(crate) unreadable: bool,
    /// The kind of each object of other software.
    pub(crate) foreign: Vec<String>,
    /// The file's errors and warnings.
    pub(crate) problems: Problems,
}

/// A valid object and its line in the file.
#[derive(Debug)]
pub(crate) struct ValidObject {
    pub(crate) key: ObjectKey,
    pub(crate) line: u32,
    pub(crate) object: Arc<Object>,
}

impl ParsedFile {
    /// Returns the result for a file that cannot be read at all.
    pub(crate) fn unreadable(file: &str, reason: &str) -> Self {
        let mut reading = Self { unreadable: true, ..Self::default() };
        reading.problems.push(PROBLEMS_PER_FILE_MAX, Problem::of_file(file, reason));
        reading
    }

    /// Whether part of the file is unreadable or invalid.
    pub(crate) fn is_broken(&self) -> bool {
        self.unreadable || !self.broken.is_empty()
    }
}

/// Parses a file. Never fails: problems are listed in the [`ParsedFile`].
pub(crate) fn read(file: &str, bytes: &[u8], rules: &ReadOptions) -> ParsedFile {
    read_with_visitor(file, bytes, rules, None)
}

/// A callback that receives each manifest, of any kind, with the line of its name.
type See<'a> = &'a mut dyn FnMut(u32, &Value);

/// Like [`read`], but also passes each manifest to `on_manifest`.
pub(crate) fn read_with_visitor<'a>(
    file: &'a str,
    bytes: &[u8],
    rules: &'a ReadOptions,
    on_manifest: Option<See<'a>>,
) -> ParsedFile {
    let mut reader = Reader { file, rules, documents: 0, parsed: ParsedFile::default(), on_manifest };
    let text = match decode(bytes) {
        Ok(text) => text,
        Err(line) => {
            reader.parsed.unreadable = true;
            reader.report(
                ProblemSeverity::Error,
                Some(line),
                None,
                &FieldError::new("the file is neither UTF-8 text nor UTF-16 with a byte-order mark"),
            );
            split_documents(&String::from_utf8_lossy(bytes))
                .iter()
                .for_each(|chunk| reader.keep_salvaged(&salvage::salvage_manifest(chunk)));
            return reader.parsed;
        }
    };
    for chunk in split_documents(&text).into_iter().filter(|chunk| !chunk.is_blank()) {
        if !reader.read_document(&chunk) {
            break;
        }
    }
    reader.parsed
}

/// Decodes a file and normalizes line endings to `\n`. YAML also ends lines at a carriage return (YAML 1.2.2 §5.4). The
/// error is the line of the first invalid byte.
fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, u32> {
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks();
        let units = pairs.iter().skip(1).copied().map(unit);
        let text: Result<String, _> = char::decode_utf16(units).collect();
        // Half a unit at the end shows that the file was cut off.
        text.ok().filter(|_| rest.is_empty()).map(Cow::Owned).ok_or(1_u32)
    };
    let text = match bytes {
        [0xFF, 0xFE, ..] => utf16(u16::from_le_bytes)?,
        [0xFE, 0xFF, ..] => utf16(u16::from_be_bytes)?,
        _ => match std::str::from_utf8(bytes) {
            Ok(text) => Cow::Borrowed(text.strip_prefix('\u{feff}').unwrap_or(text)),
            Err(error) => {
                let valid = bytes.get(..error.valid_up_to()).unwrap_or_default();
                return Err(1 + count(valid.iter().filter(|byte| **byte == b'\n').count()));
            }
        },
    };
    if text.contains('\r') { Ok(text.replace("\r\n", "\n").replace('\r', "\n").into()) } else { Ok(text) }
}

/// The text of one document, starting at its marker.
#[derive(Debug, PartialEq, Eq)]
struct Chunk<'a> {
    /// The line of the file on which the document starts.
    line: u32,
    text: &'a str,
}

fn split_documents(text: &str) -> Vec<Chunk<'_>> {
    let mut chunks = Vec::new();
    let mut start = 0;
    let mut start_line = 1;
    let mut offset = 0;
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let next = offset + line.len();
        let cut = match document_marker(line) {
            Some("---") => Some((offset, count(index) + 1)),
            Some(_) => Some((next, count(index) + 2)),
            None => None,
        };
        if let Some((at, at_line)) = cut {
            chunks.push(Chunk { line: start_line, text: text.get(start..offset).unwrap_or_default() });
            start = at;
            start_line = at_line;
        }
        offset = next;
    }
    chunks.push(Chunk { line: start_line, text: text.get(start..).unwrap_or_default() });
    chunks
}

/// Returns `---` or `...` if the line starts with that marker.
fn document_marker(line: &str) -> Option<&str> {
    let (head, rest) = line.split_at_checked(3)?;
    let ends = rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']);
    (ends && matches!(head, "---" | "...")).then_some(head)
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

impl Chunk<'_> {
    /// Returns the lines with content, each with its number in the file.
    fn content_lines(&self) -> impl Iterator<Item = (u32, &str)> {
        let numbered =
            self.text.lines().enumerate().map(|(index, line)| (self.line.saturating_add(count(index)), line));
        numbered.filter(|(_, line)| {
            let line = if document_marker(line).is_some() { line.get(3..).unwrap_or_default() } else { line };
            !(line.trim().is_empty() || line.trim_start().starts_with('#') || line.starts_with('%'))
        })
    }

    fn is_blank(&self) -> bool {
        self.content_lines().next().is_none()
    }

    fn first_line(&self) -> u32 {
        self.content_lines().next().map_or(self.line, |(line, _)| line)
    }

    /// Returns the line that contains the text an error refers to, or else the first line.
    fn line_of(&self, remark: &FieldError) -> u32 {
        let outline = (!remark.path.is_empty()).then(|| parse::<Outline>(self).ok()).flatten();
        match outline.and_then(|outline| outline.line_at(&remark.path)) {
            Some(line) => self.line.saturating_add(line.saturating_sub(1)),
            None => self.line_naming(remark.about.as_deref().unwrap_or_default()),
        }
    }

    /// Returns the first line that contains `words`, or else the document's first line.
    fn line_naming(&self, words: &str) -> u32 {
        let found = self.content_lines().find(|(_, line)| !words.is_empty() && has_word(line, words));
        found.map_or_else(|| self.first_line(), |(line, _)| line)
    }
}

/// Whether `word` occurs in `line` and is not part of a longer word.
fn has_word(line: &str, word: &str) -> bool {
    let part_of_word = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    line.match_indices(word).any(|(at, _)| {
        let before = line.get(..at).and_then(|text| text.chars().next_back());
        let after = line.get(at + word.len()..).and_then(|text| text.chars().next());
        !before.is_some_and(part_of_word) && !after.is_some_and(part_of_word)
    })
}

struct Reader<'a> {
    file: &'a str,
    rules: &'a ReadOptions,
    documents: usize,
    parsed: ParsedFile,
    on_manifest: Option<See<'a>>,
}

impl Reader<'_> {
    fn report(&mut self, severity: ProblemSeverity, line: Option<u32>, object: Option<ObjectKey>, error: &FieldError) {
        let problem =
            Problem { line, object, severity, cause: error.cause, ..Problem::of_file(self.file, &error.reason) };
        self.parsed.problems.push(PROBLEMS_PER_FILE_MAX, problem);
    }

    /// Reads one YAML document. Returns `false` if the file exceeds the document limit.
    fn read_document(&mut self, chunk: &Chunk<'_>) -> bool {
        match parse::<Value>(chunk) {
            Ok(mut manifest) => {
                object::drop_nulls(&mut manifest);
                match short_form::expand(&manifest) {
                    Some(Ok(objects)) => objects.iter().all(|object| self.read_manifest(chunk, object, false)),
                    Some(Err(remark)) => {
                        self.report_unreadable(chunk, &remark);
                        true
                    }
                    None => self.read_manifest(chunk, &manifest, true),
                }
            }
            Err((line, reason)) => {
                self.parsed.unreadable = true;
                let other = format!("this is not valid YAML: {reason}");
                let (line, reason) = salvage::find_common_mistake(chunk).unwrap_or((line, &other));
                self.report(ProblemSeverity::Error, Some(line), None, &FieldError::new(reason));
                self.keep_salvaged(&salvage::salvage_manifest(chunk));
                true
            }
        }
    }

    /// Reads a manifest, or the items of a list. A list within a list is not a Kubernetes object.
    fn read_manifest(&mut self, chunk: &Chunk<'_>, manifest: &Value, list_allowed: bool) -> bool {
        if manifest.is_null() {
            return true;
        }
        self.documents += 1;
        if self.documents > DOCUMENTS_PER_FILE_MAX {
            self.parsed.unreadable = true;
            let reason = format!("the file has over {DOCUMENTS_PER_FILE_MAX} objects: split it; the rest is not read");
            self.report(ProblemSeverity::Error, Some(chunk.first_line()), None, &FieldError::new(reason));
            return false;
        }
        if let (Some(see), Some(name)) = (&mut self.on_manifest, manifest["metadata"]["name"].as_str()) {
            see(chunk.line_naming(name), manifest);
        }
        let subject = object::classify_manifest(manifest);
        for remark in annotations::check_manifest(manifest) {
            let key = if let Ok(ManifestClass::Known(key)) = &subject { Some(key.clone()) } else { None };
            self.report(ProblemSeverity::Warning, Some(chunk.line_of(&remark)), key, &remark);
        }
        match subject {
            Ok(ManifestClass::Known(key)) => self.read_object(chunk, key, manifest),
            Ok(ManifestClass::List(kind)) if list_allowed => {
                let items = manifest.get("items").and_then(Value::as_array);
                return items.into_iter().flatten().all(|item| match (&kind, item) {
                    (Some(kind), Value::Object(fields)) if !fields.contains_key("kind") => {
                        let mut item = item.clone();
                        item["kind"] = Value::from(kind.as_str());
                        item["apiVersion"] = manifest["apiVersion"].clone();
                        self.read_manifest(chunk, &item, false)
                    }
                    _ => self.read_manifest(chunk, item, false),
                });
            }
            Ok(ManifestClass::List(_)) => {
                self.report_unreadable(chunk, &FieldError::new("nested Lists are not supported"))
            }
            Ok(ManifestClass::Unused) => {}
            Ok(ManifestClass::Foreign(kind)) => self.parsed.foreign.push(printable(&kind)),
            Ok(ManifestClass::Unknown(remark)) => {
                let gateway = if self.rules.has_gateways { gateways::check(manifest) } else { None };
                for remark in gateway.unwrap_or_else(|| vec![remark]) {
                    self.report(remark.severity(), Some(chunk.line_of(&remark)), None, &remark);
                }
            }
            Ok(ManifestClass::Broken(key, remark)) => {
                self.report(ProblemSeverity::Error, Some(chunk.line_of(&remark)), Some(key.clone()), &remark);
                self.record_invalid_object(key, manifest);
            }
            Err(remark) => {
                self.report_unreadable(chunk, &remark);
                // Wrong indentation or spaces may have moved the fields, so they are looked up in the text.
                let is_item = !list_allowed;
                self.keep_salvaged(&if is_item { manifest.clone() } else { salvage::salvage_parsed(manifest, chunk) });
            }
        }
        true
    }

    fn report_unreadable(&mut self, chunk: &Chunk<'_>, remark: &FieldError) {
        self.parsed.unreadable = true;
        self.report_error(chunk, None, remark);
    }

    /// Reports an error, or its likely cause: an unexpanded template or a non-breaking space can be valid YAML with an
    /// unintended meaning.
    fn report_error(&mut self, chunk: &Chunk<'_>, key: Option<ObjectKey>, remark: &FieldError) {
        let line = chunk.line_of(remark);
        // Error messages escape the values that they quote, so look for the escaped non-breaking space.
        let quotes_nbsp = remark.reason.contains(r"\u{a0}");
        let cause = salvage::find_common_mistake(chunk).filter(|(at, _)| key.is_none() || *at == line || quotes_nbsp);
        match cause {
            Some((line, reason)) => self.report(ProblemSeverity::Error, Some(line), key, &FieldError::new(reason)),
            None => self.report(ProblemSeverity::Error, Some(line), key, remark),
        }
    }

    /// Closes what a document selects, if it seems to be a policy.
    fn keep_salvaged(&mut self, manifest: &Value) {
        if let Some(key) = fallback::key(manifest, self.file) {
            self.record_invalid_object(key, manifest);
        }
    }

    fn read_object(&mut self, chunk: &Chunk<'_>, key: ObjectKey, manifest: &Value) {
        let mut warnings = Vec::new();
        let checked = object::check(&key, manifest, self.rules, &mut warnings);
        for warning in warnings {
            let line = chunk.line_of(&warning);
            self.report(warning.severity(), Some(line), Some(key.clone()), &warning);
        }
        match checked {
            Ok(object) => {
                let line = chunk.line_naming(&key.name);
                self.parsed.accepted.push(ValidObject { key, line, object: Arc::new(object) });
            }
            Err(remark) => {
                self.report_error(chunk, Some(key.clone()), &remark);
                self.record_invalid_object(key, manifest);
            }
        }
    }

    fn record_invalid_object(&mut self, key: ObjectKey, manifest: &Value) {
        let object = fallback::of(&key, manifest, self.rules);
        self.parsed.broken.insert(key, object);
    }
}

fn parse<T: DeserializeOwned>(chunk: &Chunk<'_>) -> Result<T, (u32, String)> {
    serde_saphyr::from_str_with_options(chunk.text, parser_options()).map_err(|error| {
        let offset = error.location().map_or(0, |at| u32::try_from(at.line()).unwrap_or(u32::MAX).saturating_sub(1));
        let reason = UserMessageFormatter.format_message(error.without_snippet()).into_owned();
        (chunk.line.saturating_add(offset), reason)
    })
}

fn parser_options() -> Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_events: YAML_EVENTS_MAX,
            max_nodes: YAML_EVENTS_MAX,
            max_depth: YAML_DEPTH_MAX,
            flow_nesting_limit: YAML_DEPTH_MAX,
            max_aliases: YAML_ALIASES_MAX,
            max_anchors: YAML_ALIASES_MAX,
            max_recorded_anchor_events: YAML_EVENTS_MAX,
            max_merge_keys: YAML_ALIASES_MAX,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: YAML_ALIAS_EVENTS_MAX },
        duplicate_keys: DuplicateKeyPolicy::Error,
        strict_booleans: true,
        with_snippet: false,
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
#[path = "../../../tests/fuzz/manifests.rs"]
mod manifests;
