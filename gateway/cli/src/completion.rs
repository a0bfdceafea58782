//! `isthmus completion` and `isthmus man`: for the shell and for `man`.

use std::path::PathBuf;

use clap::ValueEnum;

use super::{CliError, print};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus completion bash > /etc/bash_completion.d/isthmus
  isthmus completion zsh > ~/.zfunc/_isthmus
  isthmus completion fish > ~/.config/fish/completions/isthmus.fish";

pub(super) const MAN_EXAMPLES: &str = "\
Examples:
  isthmus man --out /usr/local/share/man/man1
  man isthmus-explain";

/// The shells.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Shell {
    Bash,
    Fish,
    Zsh,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// The directory for the pages
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(super) fn run(shell: Shell, mut commands: clap::Command) -> Result<(), CliError> {
    let shell = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Fish => clap_complete::Shell::Fish,
        Shell::Zsh => clap_complete::Shell::Zsh,
    };
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut commands, "isthmus", &mut text);
    print(&String::from_utf8_lossy(&text))
}

pub(super) fn write_man(args: &ManArgs, commands: clap::Command) -> Result<(), CliError> {
    let failed = |error| CliError::Failed(format!("cannot write to {}: {error}", args.out.display()));
    std::fs::create_dir_all(&args.out).map_err(failed)?;
    clap_mangen::generate_to(commands, &args.out).map_err(failed)
}
