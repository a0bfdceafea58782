//! The layout of the help of `isthmus` and `isthmus-proxy`.

use clap::Command;

/// The heading of the examples in a command's `after_help`. Lines after it are never wrapped.
const EXAMPLES_HEADING: &str = "Examples:\n";
/// clap's default layout.
const TEMPLATE: &str = "{before-help}{about-with-newline}\n{usage-heading} {usage}\n\n{all-args}{after-help}";

/// Keeps the lines of the examples whole, in `command` and all its subcommands, so that they can be copied from a
/// terminal of any width. clap wraps `after_help`, but not the literal text of a template.
#[must_use]
pub fn with_unwrapped_examples(command: Command) -> Command {
    with_template(command, TEMPLATE)
}

/// Like [`with_unwrapped_examples`], with another clap template for the text before the examples of `command` itself.
#[must_use]
pub fn with_template(command: Command, template: &str) -> Command {
    let command = command.mut_subcommands(with_unwrapped_examples);
    let after_help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let Some((prose, examples)) = after_help.split_once(EXAMPLES_HEADING) else { return command };
    let command = command.help_template(format!("{template}\n\n{EXAMPLES_HEADING}{examples}"));
    match prose.trim_end() {
        "" => command.after_help(None),
        prose => command.after_help(prose.to_owned()),
    }
}
