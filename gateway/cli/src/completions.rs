//! `isthmus completions` and `isthmus man`: for the shell and for `man`.

use std::path::PathBuf;

use clap::{CommandFactory, ValueEnum};

use super::{Cli, CliError, Extension, print};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus completions bash > /etc/bash_completion.d/isthmus
  isthmus completions zsh > ~/.zfunc/_isthmus
  isthmus completions fish > ~/.config/fish/completions/isthmus.fish";

pub(super) const MAN_EXAMPLES: &str = "\
Examples:
  isthmus man --out /usr/local/share/man/man1
  man isthmus-explain";

/// The shells.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Shell {
    Bash,
    Fish,
    Zsh,
}

#[derive(Debug, clap::Args)]
pub(super) struct ManArgs {
    /// The directory for the pages
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(super) fn run<E: Extension>(shell: Shell) -> Result<(), CliError> {
    let shell = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Fish => clap_complete::Shell::Fish,
        Shell::Zsh => clap_complete::Shell::Zsh,
    };
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Cli::<E>::command(), "isthmus", &mut text);
    print(&String::from_utf8_lossy(&text))
}

pub(super) fn write_man<E: Extension>(args: &ManArgs) -> Result<(), CliError> {
    let failed = |error| CliError::Failed(format!("cannot write to {}: {error}", args.out.display()));
    std::fs::create_dir_all(&args.out).map_err(failed)?;
    clap_mangen::generate_to(Cli::<E>::command(), &args.out).map_err(failed)
}
