//! Runs the shell commands from pages of the manual, and tests the demo guide with them.

use std::path::Path;
use std::process::Stdio;

use isthmus_tests::harness::direct_command;
use tempfile::TempDir;

use crate::federation::binary;

/// A shell in an empty directory, with `isthmus` on its path and a kubeconfig of its own.
pub(crate) struct GuideShell {
    pub(crate) directory: TempDir,
    path: String,
    /// The blocks of commands that have not run yet.
    pub(crate) pending_blocks: Vec<&'static str>,
}

/// Returns the Markdown code blocks of `page` that open with `fence`.
pub(crate) fn blocks(page: &'static str, fence: &'static str) -> impl Iterator<Item = &'static str> {
    page.split(fence).skip(1).filter_map(|block| block.strip_prefix('\n')?.split("```").next())
}

impl GuideShell {
    /// Creates a shell for the commands in `pages`, with `programs` added to its path.
    pub(crate) fn new(pages: &[&'static str], programs: &[&Path]) -> Self {
        let programs = programs.iter().copied().chain([Path::new(binary())]);
        let folders = programs.filter_map(|program| program.parent()?.to_str());
        let usual = std::env::var("PATH").unwrap_or_default();
        let path = folders.rev().chain([usual.as_str()]).collect::<Vec<_>>().join(":");
        let pending_blocks = pages.iter().flat_map(|page| blocks(page, "```sh")).collect();
        Self { directory: tempfile::tempdir().expect("created"), path, pending_blocks }
    }

    /// Runs a script, which has to succeed, and returns all that it prints. Its background jobs end with it.
    pub(crate) async fn run(&self, script: &str) -> String {
        let script = format!("trap 'jobs -p | xargs -r kill || true; wait' EXIT\n{script}");
        let mut shell = direct_command("timeout");
        shell
            .args(["600", "bash", "-e", "-o", "pipefail", "-c", &script])
            .current_dir(&self.directory)
            .stdin(Stdio::null());
        let output = shell.env("PATH", &self.path).env("KUBECONFIG", self.directory.path().join("kubeconfig")).output();
        let output = output.await.expect("bash runs");
        let said = format!("{}{}", String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));
        assert!(output.status.success(), "{script}\n{said}");
        said
    }

    /// Removes and returns the first pending block that contains `text`.
    pub(crate) fn take_block(&mut self, text: &str) -> &'static str {
        self.pending_blocks.remove(self.pending_blocks.iter().position(|block| block.contains(text)).expect(text))
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, dig"]
async fn the_guide_to_the_demo_ends_with_a_call_that_fails_over() {
    let mut reader = GuideShell::new(&[include_str!("../../docs/start/demo.md")], &[]);
    // Run the demo in the background, in place of the guide's second terminal, and wait until it is ready. A different
    // address block avoids conflicts with a developer's own demo.
    let start = format!("{} --address-block 121 &", reader.take_block("isthmus demo").trim());
    let steps = reader.pending_blocks.concat().replace("127.0.11.", "127.0.121.").replace("127.0.12.", "127.0.122.");
    let wait = "until test -f demo/demo.json; do kill -0 $!; sleep 0.2; done";
    let said = reader.run(&format!("{start}\n{wait}\n{steps}")).await;
    let clusters: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("  \"cluster\": ")).collect();
    let [details, before, after] = clusters[..] else { panic!("{said}") };
    assert!(details.contains("us-east") && before.contains("us-east") && !after.contains("us-east"), "{said}");
}
