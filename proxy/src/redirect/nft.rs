//! Installs a table with the program `nft`.

use std::io::{self, BufRead, BufReader, PipeReader, Write};
use std::process::{Child, Command, Stdio};

use anyhow::{anyhow, ensure};

/// A no-op nft command and the start of its output. That output marks the end of the previous command's error messages.
const END_MARKER: (&str, &str) = ("describe ip ttl", "payload expression");

/// Returns the script that deletes `table`, if it exists.
pub(super) fn delete_script(table: &str) -> String {
    format!("table {table}\ndelete table {table}\n")
}

/// Returns the script that replaces `table` in one transaction.
pub(super) fn replace_script(table: &str, chains: &str) -> String {
    format!("{}table {table} {{\n{chains}}}\n", delete_script(table))
}

/// Runs a script.
pub(super) fn run(script: &str) -> anyhow::Result<()> {
    let (mut nft, output) = start(&["-f", "-"])?;
    // Ignore write errors: if nft exits early, its output says why.
    let _ = nft.stdin.take().map(|mut input| input.write_all(script.as_bytes()));
    let said = io::read_to_string(output)?;
    ensure!(nft.wait()?.success(), explain_error(&said));
    Ok(())
}

fn start(arguments: &[&str]) -> anyhow::Result<(Child, PipeReader)> {
    let (output, writer) = io::pipe()?;
    let mut nft = Command::new("nft");
    // Set `LC_ALL` because errors are matched by their English text, and `HOME` so that an interactive nft writes no
    // history file.
    nft.args(arguments).env("LC_ALL", "C").env("HOME", "/nonexistent");
    let nft = nft.stdin(Stdio::piped()).stdout(writer.try_clone()?).stderr(writer).spawn();
    Ok((nft.map_err(|error| anyhow!("cannot run nft: {error}; install the package nftables"))?, output))
}

/// Adds the likely cause to the error of nft.
fn explain_error(said: &str) -> String {
    let lacks_module = ["not supported", "No such file or directory", "Invalid argument"];
    let cause = if said.contains("not permitted") {
        "are you root, with the capability NET_ADMIN? Does `redirect --hold` own the table?"
    } else if lacks_module.iter().any(|sign| said.contains(sign)) {
        "the kernel needs the modules nf_tables (with NF_TABLES_INET), nft_chain_nat, nft_nat, nft_redir and \
         nft_fib_inet: see docs/how-to/platforms.md."
    } else {
        "check the arguments."
    };
    format!("nft refused the rules; {cause} {}", said.trim())
}

/// A running `nft` that owns a table. No other program can change that table, `nft flush ruleset` skips it, and the
/// kernel deletes it when its owner ends. Needs Linux 5.12 and nft 0.9.9.
pub(super) struct NftProcess {
    nft: Child,
    output: BufReader<PipeReader>,
    has_table: bool,
}

impl NftProcess {
    /// Starts `nft`. It exits when this process does, because its stdin closes.
    pub(super) fn start() -> anyhow::Result<Self> {
        let (nft, output) = start(&["--interactive"])?;
        Ok(Self { nft, output: BufReader::new(output), has_table: false })
    }

    /// Replaces `table` in one transaction.
    pub(super) fn replace_table(&mut self, table: &str, chains: &str) -> anyhow::Result<()> {
        // `delete_script` first adds the table without flags, which the kernel refuses once the table has the `owner`
        // flag.
        let deletion = if self.has_table { format!("delete table {table}\n") } else { delete_script(table) };
        // Join the script into one line, because interactive nft runs each line as a transaction.
        let line = format!("{deletion}table {table} {{ flags owner\n{chains}}}").replace('\n', ";");
        let _ = self.nft.stdin.as_mut().map(|input| writeln!(input, "{line}\n{}", END_MARKER.0));
        let mut said = String::new();
        while self.output.read_line(&mut said)? > 0 && !said.contains(END_MARKER.1) {}
        // Keep only the error's first line: the following lines repeat the whole table.
        let error = said.lines().find(|line| line.contains("Error"));
        ensure!(error.is_none() && said.contains(END_MARKER.1), explain_error(error.unwrap_or(&said)));
        self.has_table = true;
        Ok(())
    }

    /// Fails if the process has ended.
    pub(super) fn ensure_running(&mut self) -> anyhow::Result<()> {
        ensure!(self.nft.try_wait()?.is_none(), "nft has exited, so its rules are gone; run this command again");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nft_error_hint_distinguishes_missing_modules_from_missing_privileges() {
        for (said, expected) in [
            ("Error: Could not process rule: Operation not supported", "nf_tables"),
            ("Unable to initialize Netlink socket: Protocol not supported", "nf_tables"),
            ("Error: Could not process rule: No such file or directory", "nft_redir"),
            ("netlink: Error: cache initialization failed: Operation not permitted", "are you root"),
            ("Error: User does not exist", "the arguments"),
        ] {
            assert!(explain_error(said).contains(expected), "{said}");
        }
    }
}
