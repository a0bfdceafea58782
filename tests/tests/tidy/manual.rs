//! The manual agrees with itself and with the source.

use std::path::{Path, PathBuf};

use crate::{assert_none, files, is_test, read, root, short, sources, without_tests};

/// The minor versions before the last release.
const EARLIER_RELEASES: [&str; 4] = ["0.1", "0.2", "0.3", "0.4"];
/// The pages that may name them.
const UPGRADE_NOTES: [&str; 3] = ["CHANGELOG.md", "docs/reference/versions.md", "docs/how-to/upgrade.md"];

/// Returns each substring of `text` that starts with `prefix` and continues over letters, digits and the characters in
/// `others`.
fn words_from<'a>(prefix: &'a str, others: &'a str, text: &'a str) -> impl Iterator<Item = &'a str> {
    let ends = |c: char| !c.is_ascii_alphanumeric() && !others.contains(c);
    let words = text.match_indices(prefix).filter_map(move |(at, _)| text[at..].split(ends).next());
    words.map(|word| word.trim_end_matches('.'))
}

/// The pages of the manual, and those at the root.
fn pages() -> impl Iterator<Item = PathBuf> {
    files().into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "md"))
}

/// The anchor of a heading, as GitHub makes it.
fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

/// Whether the target of `link`, a path relative to the file `from` with an optional anchor, exists.
fn link_resolves(from: &Path, link: &str) -> bool {
    let (file, wanted) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    let text = read(&target);
    // Skip code blocks, where `#` begins a comment and not a heading.
    let mut prose = text.split("```").step_by(2).flat_map(str::lines);
    target.exists() && (wanted.is_empty() || prose.any(|line| line.starts_with('#') && anchor(line) == wanted))
}

#[test]
fn markdown_links_resolve() {
    let mut offenders = Vec::new();
    for page in pages() {
        let text = read(&page);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        let broken = links.filter(|link| !link.contains("://") && !link_resolves(&page, link));
        offenders.extend(broken.map(|link| format!("{}: {link}", short(&page))));
    }
    assert_none(&offenders, "link to the page and heading that have this content");
}

#[test]
fn pages_name_source_files_that_exist() {
    let known: Vec<String> = sources().map(|path| format!("/{}", short(&path))).collect();
    let offenders = pages().flat_map(|page| {
        let text = read(&page);
        let named = text.split('`').filter(|word| word.ends_with(".rs") && !word.contains(' ') && *word != "name.rs");
        let gone = named.filter(|name| !known.iter().any(|path| path.ends_with(&format!("/{name}"))));
        gone.map(|name| format!("{}: {name}", short(&page))).collect::<Vec<_>>()
    });
    assert_none(&offenders.collect::<Vec<_>>(), "name the file that has this code");
}

#[test]
fn documented_messages_exist() {
    let code: String = sources().filter(|path| !is_test(path)).map(|path| without_tests(&path)).collect();
    let page = read(&root().join("docs/reference/messages.md"));
    let messages: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    assert!(messages.len() > 50, "the tables were found");
    let gone = messages.into_iter().filter(|message| !code.contains(message)).map(str::to_owned);
    assert_none(&gone.collect::<Vec<_>>(), "write the message's present text into docs/reference/messages.md");
}

#[test]
fn doc_links_in_sources_resolve() {
    let mut addresses: Vec<String> = Vec::new();
    for file in files() {
        let text = read(&file);
        addresses.extend(words_from("docs/", "/.#-", &text).filter(|word| word.contains(".md")).map(str::to_owned));
    }
    assert!(addresses.len() > 100, "the addresses were found");
    addresses.retain(|address| !link_resolves(&root().join("README.md"), address));
    assert_none(&addresses, "name the page and heading that have this content");
}

#[test]
fn the_index_has_every_page() {
    let index = read(&root().join("docs/README.md"));
    let pages = pages().filter_map(|page| Some(short(&page).strip_prefix("docs/")?.to_owned()));
    let missing = pages.filter(|page| page.contains('/') && !index.contains(&format!("]({page})")));
    assert_none(&missing.collect::<Vec<_>>(), "link the page in docs/README.md");
}

#[test]
fn annotations_are_documented() {
    let page = read(&root().join("docs/reference/annotations.md"));
    let documented: Vec<&str> = words_from("isthmus.dev/", "/.-", &page).collect();
    let code: String = sources().filter(|path| !is_test(path)).map(|path| without_tests(&path)).collect();
    let names =
        words_from("\"isthmus.dev/", "\"/.-", &code).filter_map(|word| word.strip_prefix('"')?.strip_suffix('"'));
    // Skip names that end in a separator: they are prefixes, not annotations.
    let missing = names.filter(|name| !name.ends_with(['/', '-']) && !documented.contains(name));
    assert_none(&missing.map(str::to_owned).collect::<Vec<_>>(), "describe it in docs/reference/annotations.md");
}

#[test]
fn release_file_names_in_docs_have_the_current_version() {
    let version = env!("CARGO_PKG_VERSION");
    let is_other = |word: &&str| word.matches('.').count() > 1 && !word.contains(version);
    let offenders = pages().flat_map(|page| {
        let text = read(&page);
        let files =
            ["isthmus-0", "isthmus_0", "isthmus-proxy_0", "isthmus:0"].map(|name| words_from(name, ".-_:", &text));
        files.into_iter().flatten().filter(is_other).map(|word| format!("{}: {word}", short(&page))).collect::<Vec<_>>()
    });
    assert_none(&offenders.collect::<Vec<_>>(), "write the present version");
}

/// Whether `text` has an earlier release as a whole word. Isthmus has had no patch release, so a patch level other than
/// `0` or `x` marks another project's version.
fn names_earlier_release(text: &str) -> bool {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '.');
    let mut versions = words.filter_map(|word| word.trim_end_matches('.').rsplit_once('.'));
    versions.any(|(minor, patch)| EARLIER_RELEASES.contains(&minor) && ["0", "x"].contains(&patch))
}

#[test]
fn pages_and_comments_name_no_earlier_release() {
    let mut offenders = Vec::new();
    for path in files() {
        let name = short(&path);
        let is_page = name.ends_with(".md");
        let is_code = name.ends_with(".rs") || name.ends_with(".proto");
        let is_exempt = UPGRADE_NOTES.contains(&name.as_str()) || name.contains("fixture");
        if is_exempt || !(is_page || is_code) {
            continue;
        }

        for (index, line) in read(&path).lines().enumerate() {
            let prose = if is_page { line } else { line.split_once("//").map_or("", |(_, comment)| comment) };
            if names_earlier_release(prose) {
                offenders.push(format!("{name}:{}", index + 1));
            }
        }
    }
    assert_none(&offenders, "describe today's behavior or the stored form, and leave versions to the changelog");
}

#[test]
fn network_policies_that_restrict_egress_allow_dns() {
    let mut offenders = Vec::new();
    for file in files().into_iter().filter(|path| !is_test(path)) {
        let text = read(&file);
        let policies = text.split("\nkind: NetworkPolicy\n").skip(1).filter_map(|rest| rest.split("```").next());
        let mut restricting = policies.filter(|policy| policy.contains("Egress"));
        if restricting.any(|policy| !policy.contains("- ports: [{port: 53, protocol: UDP}, {port: 53}]")) {
            offenders.push(short(&file));
        }
    }
    assert_none(&offenders, "allow port 53 to any address, over UDP and TCP");
}

#[test]
fn a_test_follows_each_page_that_shows_output() {
    let is_runner = |path: &PathBuf| short(path).starts_with("tests/e2e/") || short(path) == "tests/machines/run";
    let runners: String = files().into_iter().filter(is_runner).map(|path| read(&path)).collect();
    let shows_output =
        |page: &PathBuf| ["\n```text output", "\n```text eventually"].iter().any(|fence| read(page).contains(fence));
    let is_followed = |page: &String| {
        let name = page.trim_start_matches("docs/").trim_end_matches(".md");
        runners.contains(&format!("\"{page}\"")) || runners.contains(&format!("\nfollow {name}"))
    };
    let offenders = pages().filter(shows_output).map(|page| short(&page)).filter(|page| !is_followed(page));
    assert_none(&offenders.collect::<Vec<_>>(), "run the page's blocks in a test, as tests/README.md describes");
}
