//! Spellings of earlier releases, which scripts and runbooks still use.
//!
//! They are rewritten before the parser sees them. The commands therefore have one spelling each, and the help and the
//! shell completions show only that one. docs/reference/versions.md lists the former ones, with their replacements.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Former spellings and their replacements: the words of a command, and at most one flag. The rows apply in order.
const FORMER: [(&str, &str); 34] = [
    ("clusters", "cluster list"),
    ("cluster unfence", "cluster fence --undo"),
    ("cluster fence --why", "cluster fence --reason"),
    ("cluster administrator", "cluster promote"),
    ("cluster promote --remove", "cluster promote --undo"),
    ("services", "service list"),
    ("endpoints", "service show"),
    ("service add", "service create"),
    ("service remove", "service delete"),
    ("proxies", "sidecar list"),
    ("sidecar list --view", "sidecar show"),
    ("problems", "problem list"),
    ("log", "access-log enable"),
    ("token revoke", "token delete"),
    ("exporters", "export-rule"),
    ("export-rule set", "export-rule create"),
    ("export-rule unset", "export-rule delete"),
    ("restore", "backup restore"),
    ("backup keygen", "backup create-key"),
    ("registry status", "registry show"),
    ("ca status", "ca show"),
    ("ca root", "ca create"),
    ("ca rotate --abort", "ca rotate --undo"),
    ("ca keepers", "ca set-keepers"),
    ("ca set-keepers --voters", "ca set-keepers --undo"),
    ("ca pending", "csr list"),
    ("csr list --export", "csr list --out"),
    ("ca sign", "csr sign"),
    ("ca import", "csr import"),
    ("setup undo", "setup --undo"),
    ("completions", "completion"),
    ("install --print", "install --dry-run"),
    ("upgrade --print", "upgrade --dry-run"),
    ("setup --print", "setup --dry-run"),
];

/// The options that may stand before or between the words of a command. Each has a value.
const GLOBAL: [&str; 7] = ["--admin", "--context", "--output", "-o", "--namespace", "-n", "--reason"];

/// The words of a command, and one of its flags.
struct CommandSpelling {
    words: Vec<&'static str>,
    flag: Option<&'static str>,
}

impl CommandSpelling {
    fn of(text: &'static str) -> Self {
        let (flags, words): (Vec<_>, Vec<_>) = text.split(' ').partition(|word| word.starts_with("--"));
        Self { words, flag: flags.first().copied() }
    }
}

/// Returns the arguments of a process with the present spelling of their command.
pub(crate) fn modernize(mut arguments: Vec<OsString>) -> Vec<OsString> {
    for (former, present) in FORMER {
        replace_spelling(&mut arguments, &CommandSpelling::of(former), &CommandSpelling::of(present));
    }
    arguments
}

/// Returns the positions of the positional arguments: the command's words, then its own arguments.
fn word_positions(arguments: &[OsString]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut rest = arguments.iter().map(|argument| argument.to_string_lossy()).enumerate().skip(1);
    while let Some((position, argument)) = rest.next() {
        if GLOBAL.contains(&&*argument) {
            rest.next();
        } else if !argument.starts_with('-') {
            positions.push(position);
        }
    }
    positions
}

fn replace_spelling(arguments: &mut Vec<OsString>, former: &CommandSpelling, present: &CommandSpelling) {
    let mut positions = word_positions(arguments);
    // `help` may stand before any word of a command. It has to stay before the last one, or it would be an argument.
    let is_help = |position: &usize| arguments[*position] == "help";
    let wants_help = positions.iter().take(former.words.len()).any(is_help);
    positions.truncate(former.words.len() + usize::from(wants_help));
    let words = positions.iter().filter(|position| !is_help(position)).map(|position| &arguments[*position]);
    if !words.eq(former.words.iter().copied()) {
        return;
    }
    let mut added: Vec<&str> = wants_help.then_some("help").into_iter().chain(present.words.iter().copied()).collect();
    match former.flag {
        Some(flag) => {
            let rest = |argument: &OsString| {
                let rest = argument.as_encoded_bytes().strip_prefix(flag.as_bytes())?;
                (rest.is_empty() || rest.starts_with(b"=")).then(|| OsString::from_vec(rest.to_vec()))
            };
            let Some((at, value)) = arguments.iter().enumerate().find_map(|(at, one)| Some((at, rest(one)?))) else {
                return;
            };
            if at < positions[positions.len() - 1] {
                return;
            }
            arguments.splice(at..=at, present.flag.map(|flag| OsString::from_iter([flag.into(), value])));
        }
        None => added.extend(present.flag.filter(|_| !wants_help)),
    }
    for position in positions.iter().rev() {
        arguments.remove(*position);
    }
    arguments.splice(positions[0]..positions[0], added.into_iter().map(OsString::from));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn modern(line: &str) -> String {
        let arguments = modernize(format!("isthmus {line}").split(' ').map(OsString::from).collect());
        arguments[1..].join(" ".as_ref()).into_string().expect("text")
    }

    #[test]
    fn former_spellings_are_rewritten_among_options() {
        for (former, present) in [
            ("--context services -o json services", "--context services -o json service list"),
            ("-ojson ca --admin unix:a pending --export=a=b", "-ojson csr list --admin unix:a --out=a=b"),
            ("proxies --view shop/reviews", "sidecar show shop/reviews"),
            ("cluster administrator --remove us-west", "cluster promote --undo us-west"),
            ("exporters unset shop", "export-rule delete shop"),
            ("setup undo --data --print", "setup --undo --data --dry-run"),
            ("setup sidecar shop/a --print", "setup sidecar shop/a --dry-run"),
            ("help endpoints", "help service show"),
            ("service help remove", "help service delete"),
            ("cluster help unfence", "help cluster fence"),
            ("service add help", "service create help"),
        ] {
            assert_eq!(modern(former), present);
        }
    }

    #[test]
    fn arguments_that_look_like_legacy_commands_are_not_rewritten() {
        for line in ["cluster drain clusters", "service create log", "proxy --print-config", "gateway --log services"] {
            assert_eq!(modern(line), line);
        }
    }
}
