//! The generated pages of the reference, and the commands that the manual shows.

mod keys;

use std::fmt::Write;
use std::path::Path;

use crate::{commands, isthmus, stderr, stdout};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

const INTRODUCTION: &str = "\
# Commands

This page is the output of `isthmus COMMAND -h`; `just reference` writes it. The options of the first block apply to
all commands, in any position.
";

/// The help of a command, without the parts that every command has.
fn own_help(command: &str) -> String {
    let help = stdout(&isthmus(&format!("{command} -h")));
    let is_own = |section: &&str| !section.starts_with("Asking a gateway:");
    let sections = help.trim_end().split("\n\n").filter(is_own).map(|section| {
        let is_help = |line: &&str| line.starts_with("  -h, --help") || line.starts_with("  help ");
        section.lines().filter(|line| !is_help(line)).map(str::trim_end).collect::<Vec<_>>().join("\n")
    });
    sections.filter(|section| section != "Options:").collect::<Vec<_>>().join("\n\n")
}

#[test]
fn command_reference_matches_the_help_output() {
    let mut page = format!("{INTRODUCTION}\n```text\n{}\n```\n", own_help(""));
    for command in commands() {
        let level = if command.contains(' ') { "###" } else { "##" };
        write!(page, "\n{level} isthmus {command}\n\n```text\n{}\n```\n", own_help(&command)).expect("a string");
    }
    assert_is_current("commands.md", &page);
}

/// Compares a page of the reference with its generated text, or writes it for `just reference`.
fn assert_is_current(name: &str, page: &str) {
    let file = Path::new(ROOT).join("docs/reference").join(name);
    if std::env::var_os("ISTHMUS_TEST_WRITE_REFERENCE").is_some() {
        std::fs::write(&file, page).expect("written");
    }
    assert!(std::fs::read_to_string(file).is_ok_and(|known| known == page), "{name} is outdated: run `just reference`");
}

/// Only parses the manual's commands. Other tests run many of them, and the rest need a cluster in a particular state.
#[test]
fn the_manual_shows_only_commands_and_options_that_exist() {
    let parts = ["start", "how-to", "reference"].map(|part| Path::new(ROOT).join("docs").join(part));
    let pages = parts.into_iter().flat_map(|part| std::fs::read_dir(part).expect("there"));
    let manual: String =
        pages.map(|page| std::fs::read_to_string(page.expect("listed").path()).expect("text")).collect();
    let manual = manual.replace("\\\n", " ");
    let scripts = manual.split("```sh").skip(1).filter_map(|rest| rest.split("```").next());
    let lines: Vec<&str> =
        scripts.flat_map(str::lines).filter_map(|line| line.trim().strip_prefix("isthmus ")).collect();
    assert!(lines.len() > 80, "the commands were found");
    // Skip lines with `$`, which need shell expansion.
    for line in lines.into_iter().filter(|line| !line.contains('$')) {
        // Appending `--help` validates the command without running it: the parser rejects unknown arguments first.
        let words = line.split(['|', '>', '#']).next().unwrap_or_default().replace('\'', "");
        let output = isthmus(&format!("{words} --help"));
        assert!(output.status.success(), "isthmus {line}\n{}", stderr(&output));
    }
}
