use std::thread::yield_now;

use super::*;

struct Fixture {
    directory: tempfile::TempDir,
    data: tempfile::TempDir,
    scanner: Scanner,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("created");
        let data = tempfile::tempdir().expect("created");
        let scanner = Self::scanner(directory.path(), data.path());
        Self { directory, data, scanner }
    }

    fn scanner(directory: &Path, data: &Path) -> Scanner {
        let versions = FileVersions::load(data.join("versions"));
        Scanner::new(directory.to_owned(), ReadOptions::default(), Watches::unavailable(), versions)
    }

    fn restart(&mut self) -> (Vec<String>, Vec<String>) {
        self.scanner = Self::scanner(self.directory.path(), self.data.path());
        self.scan(true)
    }

    /// Writes one version of `a.yaml` after the other, and lets each settle.
    fn edit(&mut self, versions: &[&str]) {
        for text in versions {
            self.write("a.yaml", text);
            self.scan_settled();
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("written");
    }

    /// Scans; returns names of services and problems (without the one about watching).
    fn scan(&mut self, first: bool) -> (Vec<String>, Vec<String>) {
        let scan = self.scanner.scan(first).unwrap_or_else(|error| self.scanner.scan_failed(&error));
        let services = scan.catalog.services.keys().map(ToString::to_string).collect();
        let problems = scan.problems.list.iter().map(ToString::to_string);
        (services, problems.filter(|problem| !problem.contains("cannot be watched")).collect())
    }

    /// Scans until nothing is deferred.
    fn scan_settled(&mut self) -> (Vec<String>, Vec<String>) {
        loop {
            let result = self.scan(false);
            match self.scanner.next_due() {
                None => return result,
                Some(due) => {
                    while Instant::now() < due {
                        yield_now();
                    }
                }
            }
        }
    }
}

fn service(name: &str) -> String {
    format!("---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec: {{ports: [{{port: 80}}]}}\n")
}

#[test]
fn a_truncated_file_keeps_its_objects_until_it_settles() {
    let mut fixture = Fixture::new();
    fixture.write("a.yaml", &service("a"));
    assert_eq!(fixture.scan(true).0, ["default/a"]);
    fixture.write("a.yaml", "");
    assert_eq!(fixture.scan(false).0, ["default/a"], "may be half written");
    assert!(fixture.scanner.next_due().is_some());
    fixture.write("a.yaml", &(service("a") + &service("b")));
    assert_eq!(fixture.scan(false).0, ["default/a", "default/b"]);
    assert!(fixture.scanner.next_due().is_none());
    fixture.write("a.yaml", "");
    assert!(fixture.scan_settled().0.is_empty(), "an empty file is meant if it stays empty");
}

#[test]
fn an_unreadable_file_keeps_its_last_valid_state_and_is_reported() {
    let mut fixture = Fixture::new();
    for name in ["large.yaml", "link.yaml", "text.yaml"] {
        fixture.write(name, &service(name.trim_end_matches(".yaml")));
    }
    let good = fixture.scan(true).0;
    fixture.write("large.yaml", &"#".repeat(10 * 1024 * 1024));
    fixture.write("text.yaml", "\u{0}\u{1}");
    fs::remove_file(fixture.path("link.yaml")).expect("removed");
    std::os::unix::fs::symlink("/etc/hostname", fixture.path("link.yaml")).expect("linked");
    let (services, problems) = fixture.scan_settled();
    assert_eq!(services, good);
    assert_eq!(problems.len(), 3, "{problems:?}");
    assert!(problems[0].starts_with("large.yaml: over 1048576 bytes"), "{problems:?}");
    assert!(problems[1].starts_with("link.yaml: the symbolic link leads out"), "{problems:?}");
}

#[test]
fn a_directory_that_vanishes_keeps_its_last_state() {
    let mut fixture = Fixture::new();
    fixture.write("a.yaml", &service("a"));
    fixture.scan(true);
    let aside = tempfile::tempdir().expect("created");
    fs::rename(fixture.directory.path(), aside.path().join("moved")).expect("moved");
    let (services, problems) = fixture.scan(false);
    assert_eq!(services, ["default/a"]);
    assert!(problems[0].contains("cannot be read"), "{problems:?}");
    fs::rename(aside.path().join("moved"), fixture.directory.path()).expect("moved back");
    assert_eq!(fixture.scan(false), (vec!["default/a".to_owned()], vec![]));
}

#[test]
fn a_file_that_becomes_a_directory_is_deleted() {
    let mut fixture = Fixture::new();
    fixture.write("a.yaml", &service("a"));
    fixture.scan(true);
    fs::remove_file(fixture.path("a.yaml")).expect("removed");
    fs::create_dir(fixture.path("a.yaml")).expect("created");
    fixture.write("a.yaml/b.yaml", &service("b"));
    assert_eq!(fixture.scan(false).0, ["default/b"]);
}

#[test]
fn a_flood_of_new_files_does_not_push_out_known_ones() {
    let mut fixture = Fixture::new();
    fixture.write("z.yaml", &service("z"));
    fixture.scan(true);
    for number in 0..=FILES_MAX {
        fixture.write(&format!("{number:05}.yaml"), "");
    }
    let (services, problems) = fixture.scan(false);
    assert_eq!(services, ["default/z"]);
    assert_eq!(problems.len(), 2, "the two files over the limit");
    assert!(problems[0].starts_with("09999.yaml: not read"), "{problems:?}");
}

#[test]
fn unchanged_files_are_not_read_again() {
    let mut fixture = Fixture::new();
    fixture.write("a.yaml", &service("a"));
    fixture.scan(true);
    let old = Instant::now() + STAMP_DISTRUST * 2;
    while Instant::now() < old {
        yield_now();
    }
    fixture.scan(false);
    assert!(fixture.scanner.known.values().all(|known| known.stamp.is_some()));
    // A scan that reads no file does not rebuild the catalog.
    let before = fixture.scanner.joined.0.clone();
    let scan = fixture.scanner.scan(false).expect("readable");
    assert!(Arc::ptr_eq(&before, &scan.catalog) && !fixture.scanner.stale);
}

#[test]
fn scan_settles_when_a_pending_file_becomes_inaccessible() {
    let mut fixture = Fixture::new();
    fixture.write("a.yaml", &service("a"));
    fixture.scan(true);
    fixture.write("a.yaml", "");
    fixture.scan(false);
    assert!(fixture.scanner.next_due().is_some());
    fs::remove_file(fixture.path("a.yaml")).expect("removed");
    std::os::unix::fs::symlink("/etc/hostname", fixture.path("a.yaml")).expect("linked");
    assert_eq!(fixture.scan_settled().0, ["default/a"]);
    // The same with the whole directory gone.
    fs::remove_file(fixture.path("a.yaml")).expect("removed");
    fixture.write("a.yaml", &service("b"));
    fixture.scan(false);
    assert!(fixture.scanner.next_due().is_some(), "a is missing from it");
    fs::remove_dir_all(fixture.directory.path()).expect("removed");
    assert_eq!(fixture.scan_settled().0, ["default/a", "default/b"]);
}

const BROKEN: &str = "---\nkind: [\n";

#[test]
fn restart_keeps_the_last_valid_objects_of_an_invalid_file() {
    let mut fixture = Fixture::new();
    fixture.edit(&[&service("deleted"), &service("a"), &(service("b") + BROKEN), BROKEN]);
    let running = fixture.scan_settled();
    assert_eq!(running.0, ["default/a", "default/b"]);
    assert_eq!(running.1.len(), 1);

    assert_eq!(fixture.restart(), running);
    assert_eq!(fixture.restart(), running, "the second restart");
}

#[test]
fn restart_restores_nothing_for_a_file_that_was_changed_corrected_or_deleted() {
    let meanwhile: [fn(&mut Fixture); 3] = [
        |fixture| {
            fixture.write("a.yaml", "kind: {\n");
            assert_eq!(fixture.restart().0, [""; 0]);
        },
        |fixture| fixture.edit(&[&service("b")]),
        |fixture| {
            fs::remove_file(fixture.path("a.yaml")).expect("removed");
            fixture.scan_settled();
        },
    ];
    for change in meanwhile {
        let mut fixture = Fixture::new();
        fixture.edit(&[&service("a"), BROKEN]);
        change(&mut fixture);
        fixture.write("a.yaml", BROKEN);
        assert_eq!(fixture.restart().0, [""; 0]);
    }
}
