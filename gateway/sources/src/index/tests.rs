use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::document::read;
use crate::object::ReadOptions;

const A: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: a, namespace: shop}\nspec: {ports: [{port: 80}]}\n";
const B: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: b, namespace: shop}\nspec: {ports: [{port: 80}]}\n";
const B_INVALID: &str =
    "apiVersion: v1\nkind: Service\nmetadata: {name: b, namespace: shop}\nspec: {ports: [{port: 0}]}\n";
const UNREADABLE: &str = "kind: [\n";

#[derive(Default)]
struct Fixture(FileIndex);

impl Fixture {
    fn write(&mut self, file: &str, documents: &[&str], patience: FileStability) -> bool {
        let text = documents.join("---\n");
        self.0.update(file, read(file, text.as_bytes(), &ReadOptions::default()), patience)
    }

    fn settled(&mut self, file: &str, documents: &[&str]) {
        assert!(!self.write(file, documents, FileStability::Final), "nothing final is put off");
    }

    /// Returns the names of the objects in effect, each with its file.
    fn objects(&mut self) -> Vec<String> {
        self.0.merge_changed();
        self.0.objects().map(|(key, placed)| format!("{}@{}", key.name, placed.file)).collect()
    }

    fn problems(&mut self) -> Vec<String> {
        self.0.merge_changed();
        self.0.problems().list.iter().map(ToString::to_string).collect()
    }
}

#[test]
fn an_invalid_document_keeps_the_last_good_state_of_its_object_only() {
    let mut index = Fixture::default();
    index.settled("f", &[A, B]);
    index.settled("f", &[B_INVALID]);
    assert_eq!(index.objects(), ["b@f"], "a was removed cleanly, b is broken");
    assert_eq!(index.problems().len(), 1);
    index.settled("f", &[A]);
    assert_eq!(index.objects(), ["a@f"]);
    assert!(index.problems().is_empty());
}

#[test]
fn namespace_object_limit_does_not_affect_policies_or_other_namespaces() {
    let mut index = Fixture::default();
    let shop = "shop".parse().expect("valid");
    index.settled("f", &[A]);
    while index.0.shares.try_add(&shop, false) {}
    let policy = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: p, namespace: shop}\n";
    index.settled("g", &[B, &A.replace("shop", "books"), policy]);
    assert_eq!(index.objects(), ["a@g", "a@f", "p@g"]);
    assert!(matches!(&index.problems()[..], [one] if one.contains("limit of 200000 objects")));
    index.0.remove("g");
    index.0.remove("f");
    index.settled("g", &[B]);
    assert_eq!(index.objects(), ["b@g"]);
}

#[test]
fn unreadable_document_keeps_previous_objects_of_its_file() {
    let mut index = Fixture::default();
    index.settled("f", &[A, B]);
    index.settled("f", &[A, UNREADABLE]);
    assert_eq!(index.objects(), ["a@f", "b@f"]);
    index.settled("f", &[UNREADABLE]);
    index.settled("f", &[UNREADABLE]);
    assert_eq!(index.objects(), ["a@f", "b@f"], "last good stays however often it fails");
}

#[test]
fn removals_from_a_file_apply_after_a_delay_and_additions_at_once() {
    let mut index = Fixture::default();
    index.settled("f", &[A]);
    assert!(index.write("f", &[""], FileStability::Settling), "truncated before it is written");
    assert_eq!(index.objects(), ["a@f"]);
    assert!(index.write("f", &[B, UNREADABLE], FileStability::Settling));
    assert_eq!(index.objects(), ["a@f", "b@f"]);
    assert!(index.problems().is_empty(), "not reported while it settles");
    assert!(!index.write("f", &[B, A], FileStability::Settling), "whole again");
    index.settled("f", &[B]);
    assert_eq!(index.objects(), ["b@f"]);
}

#[test]
fn first_file_in_name_order_wins_a_duplicate_at_startup() {
    let mut index = Fixture::default();
    index.settled("g", &[A]);
    index.settled("f", &[B, A]);
    assert_eq!(index.objects(), ["a@f", "b@f"]);
    assert_eq!(index.problems(), ["g:3: Service shop/a: it is in f:8 too, and that one is used"]);
    index.0.remove("f");
    assert_eq!(index.objects(), ["a@g"]);
    assert!(index.problems().is_empty());
}

#[test]
fn a_duplicate_in_a_new_file_does_not_displace_the_object_in_force() {
    let mut index = Fixture::default();
    index.settled("g", &[A]);
    assert_eq!(index.objects(), ["a@g"]);
    index.settled("f", &[B, A]);
    assert_eq!(index.objects(), ["a@g", "b@f"]);
    assert_eq!(index.problems(), ["f:8: Service shop/a: it is in g:3 too, and that one is used"]);
    index.settled("g", &[A, UNREADABLE]);
    assert_eq!(index.objects(), ["a@g", "b@f"], "an edit of its file changes nothing about whose it is");
    index.write("g", &[""], FileStability::Settling);
    assert_eq!(index.objects(), ["a@g", "b@f"], "nor does a write half way");
    index.settled("g", &[B]);
    assert_eq!(index.objects(), ["a@f", "b@f"], "given up, the other file has it");
}

#[test]
fn an_object_that_moves_to_another_file_is_no_duplicate() {
    let mut index = Fixture::default();
    index.settled("f", &[A]);
    assert_eq!(index.objects(), ["a@f"]);
    index.write("f", &[""], FileStability::Settling);
    index.settled("g", &[A]);
    assert_eq!(index.objects(), ["a@f"]);
    assert!(index.problems().is_empty());
    index.settled("f", &[""]);
    assert_eq!(index.objects(), ["a@g"]);
    assert!(index.problems().is_empty());
}

#[test]
fn last_valid_object_of_a_broken_file_still_wins_over_a_duplicate() {
    let mut index = Fixture::default();
    index.settled("f", &[A]);
    index.settled("g", &[A]);
    index.settled("f", &[UNREADABLE]);
    assert_eq!(index.objects(), ["a@f"]);
}

#[test]
fn the_same_object_twice_in_a_file_is_reported() {
    let mut index = Fixture::default();
    index.settled("f", &[A, A]);
    assert_eq!(index.problems(), ["f:8: Service shop/a: it is in this file at line 3 too, and that one is used"]);
}

#[test]
fn an_access_policy_that_never_was_valid_denies_all() {
    let policy = |rules: &str| {
        format!(
            "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {{name: p, namespace: shop}}\nspec: {{rules: {rules}}}\n"
        )
    };
    let good = policy("[{}]");
    let broken = policy("all");
    let holds = |index: &mut Fixture| {
        index.0.merge_changed();
        index.0.objects().map(|(_, placed)| placed).map(|placed| (*placed.object).clone()).collect::<Vec<_>>()
    };
    let mut index = Fixture::default();
    assert!(index.write("f", &[&broken], FileStability::Settling));
    assert!(holds(&mut index).is_empty(), "it may be half written");
    index.settled("f", &[&broken]);
    let key = read("f", broken.as_bytes(), &ReadOptions::default()).broken.into_keys().next().expect("a policy");
    let closed =
        crate::object::fallback::of(&key, &serde_json::Value::Null, &ReadOptions::default()).expect("a policy");
    assert_eq!(holds(&mut index), [closed]);
    index.settled("f", &[&good]);
    let known = holds(&mut index);
    index.settled("f", &[&broken]);
    assert_eq!(holds(&mut index), known, "the last good state stays");
}

/// Decides for all objects at once which file's definition applies.
fn decided(index: &FileIndex) -> BTreeMap<ObjectKey, Arc<str>> {
    let mut decided = BTreeMap::new();
    for asked in [Precedence::InForce, Precedence::Claimed, Precedence::Leaving] {
        for (file, objects) in &index.files {
            for (key, _) in objects.held.iter().filter(|(_, held)| held.precedence() == asked) {
                decided.entry(key.clone()).or_insert_with(|| file.clone());
            }
        }
    }
    decided
}

proptest! {
    #[test]
    fn incremental_merge_picks_the_right_files_and_reports_all_duplicates(
        edits in prop::collection::vec(
            (select(vec!["f", "g", "h"]), prop::collection::vec(select(vec![A, B, B_INVALID, UNREADABLE]), 0..4), any::<bool>()),
            1..10,
        ),
    ) {
        let mut index = Fixture::default();
        for (file, documents, is_final) in edits {
            if documents.is_empty() {
                index.0.remove(file);
            } else {
                index.write(file, &documents, if is_final { FileStability::Final } else { FileStability::Settling });
            }
            let decided = decided(&index.0);
            index.0.merge_changed();
            let used: BTreeMap<_, _> = index.0.objects().map(|(key, placed)| (key.clone(), placed.file.clone())).collect();
            prop_assert_eq!(&used, &decided);
            let claims = |key: &ObjectKey| {
                let claimed = index.0.files.values().filter(|objects| objects.held.get(key).is_some_and(|held| held.claimed));
                let is_used_claimed = index.0.files[&decided[key]].held[key].claimed;
                if is_used_claimed { claimed.count() - 1 } else { 0 }
            };
            let expected: usize = decided.keys().map(claims).sum();
            prop_assert_eq!(index.0.conflicts.values().map(Vec::len).sum::<usize>(), expected);
            let line = |(key, placed): (&ObjectKey, &Placed)| index.0.files[&placed.file].held[key].line == placed.line;
            prop_assert!(index.0.objects().all(line));
        }
    }
}
