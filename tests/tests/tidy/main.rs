//! The house rules that a compiler does not check. Each failure names the file and what to do.

mod manual;
mod tuples;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Lines of a file without its tests.
const FILE_LINES_MAX: usize = 500;
/// Composition belongs into a module that can be tested.
const MAIN_LINES_MAX: usize = 40;
/// Names that say nothing about what is inside.
const EMPTY_NAMES: [&str; 8] = ["util", "utils", "helper", "helpers", "manager", "managers", "common", "misc"];
/// Words that stand in for the noun with which a comment should begin.
const PRONOUNS: [&str; 5] = ["What", "Who", "Whoever", "Whom", "Those"];
/// Which of our crates may depend on which.
const ALLOWED: [(&str, &str); 22] = [
    ("isthmus-model", ""),
    ("isthmus-decision", "model"),
    ("isthmus-runtime", "model"),
    ("isthmus-wire", "model decision"),
    ("isthmus-identity", "model runtime"),
    ("isthmus-settings", "model"),
    ("isthmus-kubeconfig", ""),
    ("isthmus-sources", "model kubeconfig"),
    ("isthmus-resolver", ""),
    ("isthmus-dns", "model settings resolver"),
    ("isthmus-proxy", "model decision runtime wire identity settings resolver"),
    ("isthmus-wasm", "wire"),
    ("isthmus-federation", "model runtime wire identity settings"),
    ("isthmus-api", "model identity"),
    ("isthmus-config", "model wire identity settings sources"),
    ("isthmus-cli", "api config model runtime identity settings kubeconfig sources federation"),
    (
        "isthmus-gateway",
        "api config model decision runtime wire identity settings kubeconfig sources resolver dns proxy federation",
    ),
    ("isthmus-demo", "api cli config identity model proxy settings sources"),
    ("isthmus", "cli gateway proxy demo"),
    ("isthmus-tests", ""),
    ("isthmus-worlds", "model decision"),
    ("isthmus-test-features", "model decision"),
];
/// The modules whose comment has a table of layers. A submodule uses only those of earlier rows.
const LAYERED: [&str; 10] = [
    "federation/model/src/lib.rs",
    "federation/model/src/rules.rs",
    "federation/src/lib.rs",
    "proxy/decision/src/lib.rs",
    "proxy/src/lib.rs",
    "proxy/src/pipeline.rs",
    "gateway/src/lib.rs",
    "gateway/src/observe.rs",
    "gateway/src/peering.rs",
    "tests/worlds/src/lib.rs",
];
/// Crates that the sidecar must not contain: the registry, Kubernetes, and the DNS server.
const NOT_IN_PROXY: [&str; 5] = ["openraft", "redb", "kube", "hickory-server", "hickory-resolver"];
/// Features that only tests may switch on.
const TEST_FEATURES: [&str; 5] = ["test-util", "fixture", "switches", "simulation", "cache_metrics"];

fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("the crate is a directory of the repository").to_owned()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Every file of the repository, without what builds and tools leave behind.
fn files() -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut waiting = vec![root()];
    while let Some(directory) = waiting.pop() {
        for entry in fs::read_dir(directory).expect("a readable directory") {
            let path = entry.expect("a readable entry").path();
            let name = path.file_name().unwrap_or_default();
            if path.is_dir() && name != "target" && name != ".git" && name != "proptest-regressions" {
                waiting.push(path);
            } else if path.is_file() {
                found.push(path);
            }
        }
    }
    found
}

fn sources() -> impl Iterator<Item = PathBuf> {
    files().into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "rs"))
}

/// The path as a reader of the failure knows it.
fn short(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}

fn is_test(path: &Path) -> bool {
    let path = short(path);
    path.ends_with("/tests.rs")
        || path.starts_with("tests/data_plane/")
        || path.split('/').skip(1).any(|part| part == "tests" || part == "benches")
}

/// The text of a file before its own tests.
fn without_tests(path: &Path) -> String {
    read(path).split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().to_owned()
}

#[track_caller]
fn assert_none(offenders: &[String], rule: &str) {
    assert!(offenders.is_empty(), "{rule}:\n  {}", offenders.join("\n  "));
}

#[test]
fn files_are_small() {
    let mut counts: Vec<(usize, String)> = sources()
        .filter(|path| !is_test(path))
        .map(|path| (without_tests(&path).lines().count(), short(&path)))
        .collect();
    counts.sort();
    let long = counts.iter().filter(|(lines, _)| *lines > FILE_LINES_MAX);
    let long: Vec<String> = long.map(|(lines, path)| format!("{path}: {lines} lines")).collect();
    assert_none(&long, "split a file of more than 500 lines by what its parts decide");
}

#[test]
fn entry_points_only_compose() {
    let is_entry =
        |path: &PathBuf| path.ends_with("main.rs") || path.parent().is_some_and(|parent| parent.ends_with("src/bin"));
    let long = sources()
        .filter(|path| !is_test(path) && !short(path).starts_with("tests/e2e/"))
        .filter(is_entry)
        .filter(|path| read(path).lines().count() > MAIN_LINES_MAX);
    assert_none(&long.map(|path| short(&path)).collect::<Vec<_>>(), "move the body of main into app.rs (40 lines)");
}

#[test]
fn modules_are_named_after_what_they_do() {
    let says_nothing = |path: &PathBuf| {
        let stem = path.with_extension("");
        let directory = path.parent().and_then(Path::file_name);
        stem.file_name().into_iter().chain(directory).any(|name| EMPTY_NAMES.iter().any(|empty| name == *empty))
    };
    let offenders: Vec<String> = sources().filter(says_nothing).map(|path| short(&path)).collect();
    assert_none(&offenders, "name the module in the field's own words");
}

#[test]
fn type_names_are_unique_across_the_workspace() {
    // The parts of a command and of a manifest mean the same in each module that has them.
    let is_conventional =
        |name: &str| ["Command", "Manifest"].contains(&name) || name.ends_with("Args") || name.ends_with("Spec");
    // The admin API has the JSON forms of other crates' types, under their names.
    let is_exempt =
        |path: &PathBuf| is_test(path) || ["tests/", "gateway/api/"].iter().any(|at| short(path).starts_with(at));
    let mut files_by_type: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for path in sources().filter(|path| !is_exempt(path)) {
        for line in without_tests(&path).lines().filter(|line| line.starts_with(char::is_alphabetic)) {
            let words = line.split([' ', '<', '(', ';', ':']);
            let name = words.skip_while(|word| !["struct", "enum", "trait", "type"].contains(word)).nth(1);
            if let Some(name) = name.filter(|name| name.starts_with(char::is_uppercase) && !is_conventional(name)) {
                files_by_type.entry(name.to_owned()).or_default().insert(short(&path));
            }
        }
    }
    assert!(files_by_type.contains_key("Registry"), "the types were found");
    let shared = files_by_type.iter().filter(|(_, files)| files.len() > 1);
    let shared: Vec<String> = shared.map(|(name, files)| format!("{name}: {files:?}")).collect();
    assert_none(&shared, "give each of these types a more specific name");
}

#[test]
fn every_file_starts_with_a_module_doc_comment() {
    // The unit tests of a module are for what the module is for.
    let modules = sources().filter(|path| !path.ends_with("tests.rs"));
    let undocumented = modules.filter(|path| !read(path).starts_with("//!")).map(|path| short(&path));
    assert_none(&undocumented.collect::<Vec<_>>(), "start the file with `//!` and the reason that it exists");
}

#[test]
fn sources_have_no_markers_of_unfinished_work() {
    // Put together here, so that this file does not hold what it looks for.
    let marks =
        [["to", "do!("], ["unimple", "mented!("], ["FIX", "ME"], ["TO", "DO"], ["XX", "X:"]].map(|mark| mark.concat());
    let unfinished = sources().flat_map(|path| {
        let text = read(&path);
        let found: Vec<String> = marks.iter().filter(|mark| text.contains(*mark)).cloned().collect();
        found.into_iter().map(move |mark| format!("{}: {mark}", short(&path)))
    });
    assert_none(&unfinished.collect::<Vec<_>>(), "finish it, or leave it out");
}

/// `.ci/run` selects ignored tests by their needs.
#[test]
fn ignored_tests_say_what_they_need() {
    let says_nothing = |line: &str| line.starts_with("#[ignore") && !line.starts_with("#[ignore = \"needs ");
    let offenders = sources().filter(|path| read(path).lines().map(str::trim).any(says_nothing));
    assert_none(&offenders.map(|path| short(&path)).collect::<Vec<_>>(), "give the reason as `needs A, B` (.ci/needs)");
}

#[test]
fn files_contain_no_absolute_path_of_a_build_machine() {
    let mut paths: BTreeSet<String> = ["/home", "/Users", "/root"].map(|homes| format!("{homes}/")).into();
    // Skip a short checkout path such as `/src`, which would match unrelated text.
    paths.extend((root().components().count() > 2).then(|| format!("{}/", root().display())));
    // Skip most hidden files, because editors and git keep local paths there.
    let is_ours = |path: &PathBuf| {
        !short(path).starts_with('.')
            || [".cargo/", ".ci/", ".github/"].iter().any(|ours| short(path).starts_with(ours))
    };
    let offenders = files().into_iter().filter(is_ours).filter_map(|path| {
        let text = read(&path);
        let found = paths.iter().find(|machine| text.contains(machine.as_str()))?;
        Some(format!("{}: {found}", short(&path)))
    });
    assert_none(&offenders.collect::<Vec<_>>(), "write the path relative to the repository, or leave it out");
}

/// Runs Cargo in the repository, and returns what it prints.
fn cargo(arguments: &[&str]) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo).args(arguments).current_dir(root()).output().expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// Our packages, from `cargo metadata`. Without dependencies, so that it needs no network.
fn packages() -> Vec<Value> {
    let metadata = cargo(&["metadata", "--no-deps", "--offline", "--format-version", "1"]);
    let mut metadata: Value = serde_json::from_str(&metadata).expect("cargo metadata is JSON");
    serde_json::from_value(metadata["packages"].take()).expect("a list of packages")
}

#[test]
fn crates_depend_only_on_allowed_crates() {
    let allowed = BTreeMap::from(ALLOWED);
    let mut offenders = Vec::new();
    for package in packages() {
        let name = package["name"].as_str().expect("a package has a name");
        let Some(allowed) = allowed.get(name) else {
            offenders.push(format!("{name} has no row in this test's table"));
            continue;
        };
        for dependency in package["dependencies"].as_array().expect("a list") {
            let to = dependency["name"].as_str().expect("a dependency has a name");
            // As a dev-dependency, a crate may use the test kit, and itself with another feature. The packages of the
            // end-to-end tests and of the data plane's tests may use any crate. The tests of the view ask for its plans.
            let may_use = ["isthmus-tests", name].contains(&to) || ["isthmus", "isthmus-tests"].contains(&name);
            let is_for_plans = (name, to) == ("isthmus-model", "isthmus-decision");
            let for_tests = dependency["kind"] == "dev" && (may_use || is_for_plans);
            if allowed_table_has(to) && !allowed.split(' ').any(|one| to == format!("isthmus-{one}")) && !for_tests {
                offenders.push(format!("{name} -> {to}"));
            }
        }
    }
    assert_none(&offenders, "our crates may not depend on each other this way");
}

/// The first segments of the paths in `code` that begin with `prefix`, also within braces.
fn modules_after<'a>(prefix: &'a str, code: &'a str) -> impl Iterator<Item = &'a str> {
    let is_name = |c: char| c.is_alphanumeric() || c == '_';
    let rests = code.match_indices(prefix).map(move |(at, _)| &code[at + prefix.len()..]);
    let paths = rests.flat_map(|rest| match rest.strip_prefix('{') {
        Some(list) => list.split(';').next().unwrap_or_default().split(',').collect(),
        None => vec![rest],
    });
    paths.filter_map(move |path| path.trim_start().split(|c| !is_name(c)).next())
}

#[test]
fn modules_use_only_lower_layers() {
    let mut offenders = Vec::new();
    for parent in LAYERED {
        let directory = parent.trim_end_matches(".rs").trim_end_matches("/lib");
        let source = read(&root().join(parent));
        let rows = source.lines().skip_while(|line| !line.starts_with("//! | layer |"));
        let layers: Vec<&str> = rows.map_while(|row| row.strip_prefix("//! |")?.split('|').next()).collect();
        let (_, parents) = directory.split_once("/src").expect("a directory of sources");
        let from_crate = format!("crate{}::", parents.replace('/', "::"));
        let layer_of = |module: &str| layers.iter().position(|layer| layer.contains(&format!("`{module}`")));
        for path in sources().filter(|path| !is_test(path) && !path.ends_with("fixture.rs")) {
            let short = short(&path);
            let Some(within) = short.strip_prefix(&format!("{directory}/")) else { continue };
            let own = within.split(['/', '.']).next().unwrap_or_default();
            if own == "lib" || own == "bin" {
                continue;
            }
            let Some(layer) = layer_of(own) else {
                offenders.push(format!("{short} is not in the table of {parent}"));
                continue;
            };
            let text = without_tests(&path);
            let code: Vec<&str> = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
            let code = code.join("\n");
            let to_root = "super::".repeat(within.split('/').count());
            let used = modules_after(&from_crate, &code).chain(modules_after(&to_root, &code));
            // All layers may use the items of their parent module, unless that is the crate root.
            let used = used.filter(|used| parents.is_empty() || layer_of(used).is_some());
            let above = used.filter(|used| *used != own && layer_of(used).is_none_or(|other| other >= layer));
            offenders.extend(above.map(|used| format!("{short} -> {used}")));
        }
    }
    assert_none(&offenders, "move the item that both need to a lower layer, and name it by its module");
}

#[test]
fn comments_begin_with_a_noun_or_a_verb() {
    let offenders = sources().flat_map(|path| {
        let text = read(&path);
        let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
        let first = lines.windows(2).filter(|pair| !pair[0].starts_with("//")).map(|pair| pair[1]);
        let comments = lines.first().copied().into_iter().chain(first).filter(|line| line.starts_with("//"));
        let is_vague = |line: &&str| line.split(' ').nth(1).is_some_and(|word| PRONOUNS.contains(&word));
        comments.filter(is_vague).map(|line| format!("{}: {line}", short(&path))).collect::<Vec<_>>()
    });
    assert_none(&offenders.collect::<Vec<_>>(), "name the thing that the pronoun stands for");
}

/// The time until a date, handed to a timer of the runtime, is wrong after a machine has slept.
#[test]
fn timers_that_end_at_a_date_use_the_clock_module() {
    let has_timer =
        |text: &str| ["sleep(", "sleep_until(", "timeout(", "timeout_at("].iter().any(|timer| text.contains(timer));
    let offenders =
        sources().filter(|path| !is_test(path) && !path.ends_with("identity/src/clock.rs")).filter(|path| {
            let text = without_tests(path).replace("clock::sleep_until(", "");
            let mut functions = text.split("fn ");
            let until_date = |text: &str| {
                text.contains(".duration_since(SystemTime::now())") || text.contains(".duration_since(now).ok()")
            };
            functions
                .any(|function| until_date(function) && (has_timer(function) || function.contains("Instant::now() +")))
        });
    assert_none(&offenders.map(|path| short(&path)).collect::<Vec<_>>(), "wait with `isthmus_identity::clock`");
}

/// `watch::Ref` holds a read lock. Taking a second one on the same thread deadlocks when a writer waits in between.
#[test]
fn watch_guards_end_with_their_statement() {
    let offenders = sources().flat_map(|path| {
        let text = read(&path);
        let holds = |line: &&str| {
            let line = line.trim_start();
            let guard =
                [".borrow()", ".borrow_and_update()"].iter().find_map(|call| Some((line.find(call)?, call.len())));
            let Some((at, len)) = guard else { return false };
            let before = &line[..at];
            let after = &line[at + len..];
            let is_held = ["for ", "if let ", "match ", "while let "].iter().any(|block| line.starts_with(block));
            let is_named = line.starts_with("let ") && after == ";" && !line.contains("= *");
            // A guard in an argument lives until the call returns, even if it is cloned there.
            let whose = before.rsplit_once('&').map(|(_, whose)| whose);
            let is_argument = whose.is_some_and(|whose| whose.chars().all(|c| c.is_alphanumeric() || "_.".contains(c)));
            is_named || is_argument || is_held && !after.contains("clone()")
        };
        text.lines().filter(holds).map(|line| format!("{}: {}", short(&path), line.trim())).collect::<Vec<_>>()
    });
    assert_none(&offenders.collect::<Vec<_>>(), "end the borrow in its own statement, with `.clone()`");
}

/// A seed replays a world only if the decisions get all of their inputs as arguments.
#[test]
fn decisions_have_no_clock_lock_or_randomness() {
    let impure =
        ["::now()", ".elapsed()", "Mutex", "RwLock", "Atomic", "HashMap", "HashSet", "std::fs", "std::io", "std::env"];
    let decisions = sources().filter(|path| short(path).starts_with("proxy/decision/") && !is_test(path));
    let offenders = decisions.flat_map(|path| {
        let text = without_tests(&path);
        let found = impure.iter().filter(|word| text.contains(**word));
        found.map(|word| format!("{}: {word}", short(&path))).collect::<Vec<_>>()
    });
    assert_none(&offenders.collect::<Vec<_>>(), "take it as an argument, or leave it to the shell");
}

#[test]
fn only_the_random_worlds_switch_mechanisms_off() {
    let may_switch = |path: &PathBuf| {
        ["proxy/decision/", "tests/worlds/", "tests/tests/"].iter().any(|at| short(path).starts_with(at))
    };
    let offenders = sources().filter(|path| !may_switch(path) && read(path).contains("switches::"));
    assert_none(&offenders.map(|path| short(&path)).collect::<Vec<_>>(), "no setting may reach a switch");
}

fn allowed_table_has(name: &str) -> bool {
    ALLOWED.iter().any(|(ours, _)| *ours == name)
}

/// Package → what it depends on, from the lock file. It lists more than is compiled (other platforms,
/// tests), so what is absent here is absent everywhere.
fn locked() -> BTreeMap<String, BTreeSet<String>> {
    let lock = read(&root().join("Cargo.lock"));
    let mut packages: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for block in lock.split("[[package]]").skip(1) {
        let name = block.lines().find_map(|line| line.strip_prefix("name = \"")?.strip_suffix('"'));
        let needs = block.lines().filter_map(|line| line.strip_prefix(" \"")?.strip_suffix("\","));
        let needs = needs.filter_map(|need| need.split(' ').next()).map(str::to_owned);
        packages.entry(name.expect("a package has a name").to_owned()).or_default().extend(needs);
    }
    packages
}

/// `package` and everything that it depends on, also through others.
fn closure(package: &str) -> BTreeSet<String> {
    let locked = locked();
    let mut reached = BTreeSet::from([package.to_owned()]);
    let mut waiting = vec![package];
    while let Some(name) = waiting.pop() {
        let needs = locked.get(name).into_iter().flatten();
        waiting.extend(needs.filter(|need| reached.insert((*need).clone())).map(String::as_str));
    }
    reached
}

#[test]
fn the_sidecar_stays_small() {
    assert!(closure("isthmus").contains("openraft"), "the lock file was read");
    let reached = closure("isthmus-proxy");
    let heavy: Vec<String> =
        NOT_IN_PROXY.into_iter().filter(|heavy| reached.contains(*heavy)).map(Into::into).collect();
    assert_none(&heavy, "the proxy must not depend on these, not even through others");
}

/// The libraries of the selected packages, each in a line with its features. Cargo gives a library every feature that
/// one of these packages asks for.
fn libraries(selection: &[&str]) -> BTreeSet<String> {
    let tree = cargo(
        &[&["tree", "--offline", "--color", "never", "--prefix", "none", "--format", "{p} {f}"], selection].concat(),
    );
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn test_features_are_not_enabled_in_installed_binaries() {
    let with_test_features = |selection: &[&str]| {
        let is_for_tests = |line: &String| line.split([' ', ',']).any(|word| TEST_FEATURES.contains(&word));
        libraries(selection).into_iter().filter(is_for_tests).collect::<Vec<_>>()
    };
    assert!(with_test_features(&["--workspace"]).len() >= TEST_FEATURES.len(), "the tests' build has them");
    let programs =
        ["--edges", "no-dev", "--workspace", "--exclude", "isthmus-test-features", "--exclude", "isthmus-worlds"];
    assert_none(&with_test_features(&programs), "ask for this feature under [dev-dependencies]");
}

#[test]
fn tests_and_demo_build_dependencies_with_the_same_features() {
    // Exclude build scripts and proc macros, whose dependencies are compiled separately.
    let in_demo = ["--edges", "normal,no-proc-macro"];
    let in_tests = ["--edges", "normal,dev,no-proc-macro", "--workspace"];
    let name = |line: &String| line.split(' ').take(2).collect::<String>();
    let used: BTreeSet<String> = libraries(&[&in_demo[..], &["-p", "isthmus"]].concat()).iter().map(name).collect();
    let changed = &libraries(&in_demo) - &libraries(&in_tests);
    let again = changed.into_iter().filter(|line| used.contains(&name(line)) && !line.starts_with("isthmus"));
    assert_none(&again.collect::<Vec<_>>(), "the tests add features to these: enable them in tests/features");
}

/// The lines of a manifest that declare dependencies, in the sections whose header `wanted` picks.
fn declared(manifest: &str, wanted: impl Fn(&str) -> bool) -> Vec<&str> {
    let mut inside = false;
    let mut declared = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            inside = wanted(line);
        } else if inside && line.starts_with(|first: char| first.is_ascii_alphanumeric()) {
            declared.push(line);
        }
    }
    declared
}

#[test]
fn every_workspace_dependency_has_a_comment() {
    let manifest = read(&root().join("Cargo.toml"));
    let declared = declared(&manifest, |section| section == "[workspace.dependencies]");
    assert!(declared.len() > 10, "the table was found");
    let silent = declared.into_iter().filter(|line| !line.starts_with("isthmus") && !line.contains(" # "));
    let silent = silent.chain(manifest.lines().filter(|line| line.starts_with("[workspace.dependencies.")));
    assert_none(&silent.map(str::to_owned).collect::<Vec<_>>(), "end the line with a comment: why this one");
}

#[test]
fn versions_are_chosen_in_one_place() {
    let mut offenders = Vec::new();
    for package in packages() {
        let path = PathBuf::from(package["manifest_path"].as_str().expect("a package has a manifest"));
        let manifest = read(&path);
        let own = declared(&manifest, |section| section.contains("dependencies"));
        let own = own.into_iter().filter(|line| {
            let line = line.replace(' ', "");
            !line.contains(".workspace=true") && !line.contains("{workspace=true")
        });
        offenders.extend(own.map(|line| format!("{}: {line}", short(&path))));
    }
    assert_none(&offenders, "take the version from the workspace's table");
}
