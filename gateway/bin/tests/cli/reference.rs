//! `docs/commands.md` is the help of every command.

use std::fmt::Write;
use std::path::Path;

use crate::{commands, isthmus, stdout};

const INTRODUCTION: &str = "\
# Commands

This page is the output of `isthmus COMMAND -h`; `just reference` writes it. The options under \"Asking a gateway\" are
shown once, and can stand anywhere in a command. The [spellings of earlier releases](upgrades.md#former-spellings) still work.
";

/// The help of a command, without the parts that every command has.
fn own_help(command: &str) -> String {
    let help = stdout(&isthmus(&format!("{command} -h")));
    let is_own = |section: &&str| command.is_empty() || !section.starts_with("Asking a gateway:");
    let sections = help.trim_end().split("\n\n").filter(is_own).map(|section| {
        let is_help = |line: &&str| line.starts_with("  -h, --help") || line.starts_with("  help ");
        section.lines().filter(|line| !is_help(line)).map(str::trim_end).collect::<Vec<_>>().join("\n")
    });
    sections.filter(|section| section != "Options:").collect::<Vec<_>>().join("\n\n")
}

#[test]
fn the_reference_is_the_help_of_every_command() {
    let mut page = format!("{INTRODUCTION}\n```text\n{}\n```\n", own_help(""));
    for command in commands() {
        let level = if command.contains(' ') { "###" } else { "##" };
        write!(page, "\n{level} isthmus {command}\n\n```text\n{}\n```\n", own_help(&command)).expect("a string");
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/commands.md");
    if std::env::var_os("ISTHMUS_TEST_WRITE_REFERENCE").is_some() {
        std::fs::write(&file, &page).expect("written");
    }
    assert!(std::fs::read_to_string(file).is_ok_and(|known| known == page), "it is outdated: run `just reference`");
}
