//! Decides which objects are in effect, given the current and previous contents of each file. Pure.
//!
//! Three rules make it safe to edit the files of a running cluster:
//!
//! - An object whose document is broken keeps its last valid state. If a broken document cannot be attributed to an
//!   object, every object that is missing from the file stays. An access policy that was never valid denies all
//!   requests.
//! - A file that has just lost content may be half written. Such a file is *settling*: its additions apply at once, but
//!   its removals and errors are applied and reported only if they persist.
//! - If two files define the same object, the file whose object is in effect keeps it, and the other file gets an
//!   error: a mistake in a new file must not change a working configuration. At startup nothing is in effect yet, so
//!   the first file in name order wins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::document::{PROBLEMS_PER_FILE_MAX, ParsedFile, ValidObject};
use crate::object::{Object, ObjectKey};
use crate::problem::{PROBLEMS_MAX, Problem, Problems};
use crate::shares::{self, ObjectQuotas};

/// Whether a file may still be changing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileStability {
    /// The file has just changed: missing objects may be due to a partial write.
    Settling,
    /// The file has had time to settle: its contents are authoritative.
    Final,
}

/// The objects of each file, and the definitions that are in effect.
#[derive(Debug, Default)]
pub(crate) struct FileIndex {
    files: BTreeMap<Arc<str>, FileObjects>,
    /// The number of objects per namespace, across all files.
    shares: ObjectQuotas,
    merged: BTreeMap<ObjectKey, Merged>,
    /// Objects whose files have changed since the last merge.
    touched: BTreeSet<ObjectKey>,
    /// Errors about objects that several files define.
    conflicts: BTreeMap<ObjectKey, Vec<Problem>>,
}

#[derive(Debug, Default)]
struct FileObjects {
    held: BTreeMap<ObjectKey, ObjectDefinition>,
    problems: Problems,
}

/// An object that one or more files define.
#[derive(Debug, Default)]
struct Merged {
    /// The files that define the object, sorted.
    files: Vec<Arc<str>>,
    /// The definition in effect, as of the last merge.
    used: Option<Placed>,
}

#[derive(Clone, Debug, PartialEq)]
struct ObjectDefinition {
    object: Arc<Object>,
    line: u32,
    /// Whether the file still has a document for the object, valid or not. If not, the object is only retained while
    /// the file settles. Another file that defines it may be the one it was moved to, and is not reported.
    claimed: bool,
    /// Whether this definition is in effect, as of the last merge.
    in_force: bool,
    /// Whether this is the fallback for an access policy that was never valid. A valid definition in another file has
    /// precedence.
    is_fallback: bool,
}

impl ObjectDefinition {
    /// Returns the rank of this definition among those of the same object. The lowest wins.
    fn precedence(&self) -> Precedence {
        match self {
            Self { is_fallback: true, .. } => Precedence::Leaving,
            Self { in_force: true, .. } => Precedence::InForce,
            Self { claimed: true, .. } => Precedence::Claimed,
            _ => Precedence::Leaving,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Precedence {
    InForce,
    Claimed,
    Leaving,
}

/// An object that is in effect, with its file and line.
#[derive(Clone, Debug)]
pub(crate) struct Placed {
    pub(crate) object: Arc<Object>,
    pub(crate) file: Arc<str>,
    pub(crate) line: u32,
}

/// An object's version at the last merge, and its current version.
pub(crate) type ObjectVersions = [Option<Arc<Object>>; 2];

impl FileIndex {
    /// Applies a new reading of a file. Returns whether part of it was deferred: the caller must then read the file
    /// again later, with [`FileStability::Final`].
    pub(crate) fn update(&mut self, file: &str, reading: ParsedFile, patience: FileStability) -> bool {
        let old = self.files.remove(file).unwrap_or_default();
        let broken = reading.is_broken();
        let mut new = FileObjects { problems: reading.problems, ..FileObjects::default() };
        for accepted in reading.accepted {
            let key = &accepted.key;
            let room = old.held.contains_key(key) || new.held.contains_key(key) || self.try_count_object(key);
            insert_object(&mut new, file, accepted, room);
        }
        let mut lost = false;
        for (key, held) in &old.held {
            if let Some(again) = new.held.get_mut(key) {
                again.in_force = held.in_force && !held.is_fallback;
                if again.object == held.object {
                    again.object = held.object.clone();
                }
                continue;
            }
            let claimed = reading.broken.contains_key(key) || reading.unreadable;
            if claimed || patience == FileStability::Settling {
                new.held.insert(key.clone(), ObjectDefinition { claimed, ..held.clone() });
            }
            lost |= !claimed;
        }
        if patience == FileStability::Final {
            for (key, object) in reading.broken {
                let is_fallback = new.held.get(&key).map(|held| held.is_fallback);
                if let Some(object) = object.filter(|_| is_fallback.unwrap_or_else(|| self.try_count_object(&key))) {
                    let object = Arc::new(object);
                    new.held.insert(
                        key,
                        ObjectDefinition { object, line: 1, claimed: true, in_force: false, is_fallback: true },
                    );
                }
            }
        }
        let deferred = patience == FileStability::Settling && (lost || broken);
        if deferred {
            new.problems = old.problems;
        }
        let file: Arc<str> = file.into();
        self.mark_changed(&file, &old.held, &new.held);
        self.files.insert(file, new);
        deferred
    }

    /// Counts a new object against its namespace's limit, and returns whether it fits. Policies always fit, because the
    /// limit on total file size bounds their number.
    fn try_count_object(&mut self, key: &ObjectKey) -> bool {
        if key.kind.is_policy() {
            self.shares.add(&key.namespace, true);
        }
        key.kind.is_policy() || self.shares.try_add(&key.namespace, false)
    }

    /// Removes a deleted file and its objects.
    pub(crate) fn remove(&mut self, file: &str) {
        if let Some((file, old)) = self.files.remove_entry(file) {
            self.mark_changed(&file, &old.held, &BTreeMap::new());
        }
    }

    /// Records which objects a file defines, and marks the ones that changed.
    fn mark_changed(
        &mut self,
        file: &Arc<str>,
        old: &BTreeMap<ObjectKey, ObjectDefinition>,
        new: &BTreeMap<ObjectKey, ObjectDefinition>,
    ) {
        for key in old.keys().filter(|key| !new.contains_key(*key)) {
            if let Some(merged) = self.merged.get_mut(key) {
                merged.files.retain(|known| known != file);
            }
            self.shares.remove(&key.namespace, key.kind.is_policy());
            self.touched.insert(key.clone());
        }
        for (key, _) in new.iter().filter(|(key, held)| old.get(*key) != Some(*held)) {
            let files = &mut self.merged.entry(key.clone()).or_default().files;
            if let Err(place) = files.binary_search(file) {
                // Avoid spare capacity: nearly every object is defined in only one file.
                files.reserve_exact(1);
                files.insert(place, file.clone());
            }
            self.touched.insert(key.clone());
        }
    }

    /// Decides, for each object in a changed file, which file's definition applies. Returns the objects that changed.
    pub(crate) fn merge_changed(&mut self) -> Vec<(ObjectKey, ObjectVersions)> {
        let touched = std::mem::take(&mut self.touched);
        let merged = touched.into_iter().filter_map(|key| {
            let versions = self.merge_object(&key);
            (versions[0] != versions[1]).then_some((key, versions))
        });
        merged.collect()
    }

    fn merge_object(&mut self, key: &ObjectKey) -> ObjectVersions {
        self.conflicts.remove(key);
        let Some(merged) = self.merged.get_mut(key) else { return [None, None] };
        let before = merged.used.take().map(|placed| placed.object);
        let held = |file: &Arc<str>| self.files.get(file)?.held.get(key);
        // On equal precedence, the first file by name wins.
        let first = merged.files.iter().min_by_key(|file| held(file).map(ObjectDefinition::precedence)).cloned();
        let Some((file, used)) = first.and_then(|file| Some((file.clone(), held(&file)?.clone()))) else {
            self.merged.remove(key);
            return [before, None];
        };
        let others = merged.files.iter().filter(|other| **other != file);
        let others = others.filter_map(|other| Some((other, held(other).filter(|held| held.claimed && used.claimed)?)));
        let reason = || format!("it is in {file}:{} too, and that one is used", used.line);
        let conflicts: Vec<_> = others.map(|(other, held)| problem(other, held.line, key, reason())).collect();
        if !conflicts.is_empty() {
            self.conflicts.insert(key.clone(), conflicts);
        }
        if let Some(held) = self.files.get_mut(&file).and_then(|objects| objects.held.get_mut(key)) {
            held.in_force = true;
        }
        let now = Some(used.object.clone());
        merged.used = Some(Placed { object: used.object, file, line: used.line });
        [before, now]
    }

    /// Returns the objects in effect, as of the last merge.
    pub(crate) fn objects(&self) -> impl DoubleEndedIterator<Item = (&ObjectKey, &Placed)> + Clone {
        self.merged.iter().filter_map(|(key, merged)| Some((key, merged.used.as_ref()?)))
    }

    /// Returns the object in effect for `key`.
    pub(crate) fn get(&self, key: &ObjectKey) -> Option<(&ObjectKey, &Placed)> {
        let (key, merged) = self.merged.get_key_value(key)?;
        Some((key, merged.used.as_ref()?))
    }

    /// Returns the problems of all files.
    pub(crate) fn problems(&self) -> Problems {
        let mut problems = Problems::default();
        self.files.values().for_each(|objects| problems.extend(PROBLEMS_MAX, &objects.problems));
        for conflict in self.conflicts.values().flatten() {
            problems.push(PROBLEMS_MAX, conflict.clone());
        }
        problems
    }
}

fn problem(file: &str, line: u32, key: &ObjectKey, reason: String) -> Problem {
    Problem { line: Some(line), object: Some(key.clone()), ..Problem::of_file(file, &reason) }
}

fn insert_object(new: &mut FileObjects, file: &str, accepted: ValidObject, has_room: bool) {
    let ValidObject { key, line, object } = accepted;
    if let Some(first) = new.held.get(&key) {
        let reason = format!("it is in this file at line {} too, and that one is used", first.line);
        new.problems.push(PROBLEMS_PER_FILE_MAX, problem(file, line, &key, reason));
    } else if has_room {
        new.held.insert(key, ObjectDefinition { object, line, claimed: true, in_force: false, is_fallback: false });
    } else {
        let reason = format!("it is not used: {}", shares::limit_message(&key.namespace));
        new.problems.push(PROBLEMS_PER_FILE_MAX, problem(file, line, &key, reason));
    }
}

#[cfg(test)]
mod tests;
