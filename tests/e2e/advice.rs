//! The commands in printed advice work when they are pasted.

use std::path::Path;

use isthmus_tests::harness::wait_for;
use tokio::process::Command;

use crate::federation::{Cluster, binary, start};

/// Runs the commands found in `printed` in a shell, and returns their number. A command is in backticks or at the end
/// of a line. Commands with an uppercase placeholder are skipped.
pub(crate) async fn run_printed_commands(printed: &str, directory: &Path, environment: &[(&str, &str)]) -> usize {
    let last = printed.lines().filter_map(|line| line.rsplit(": ").next()).map(str::trim);
    let commands = printed.split('`').skip(1).step_by(2).chain(last.filter(|text| !text.contains('`')));
    let is_placeholder = |word: &str| word.bytes().take_while(u8::is_ascii_uppercase).count() > 2;
    let is_command = |text: &&str| ["isthmus ", "kubectl ", "printf "].iter().any(|program| text.starts_with(program));
    let commands: Vec<&str> = commands.filter(is_command).filter(|text| !text.split(' ').any(is_placeholder)).collect();
    for command in &commands {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("isthmus() {{ \"$0\" \"$@\"; }}; {command}"), binary()]);
        let output = shell.current_dir(directory).envs(environment.iter().copied()).output().await.expect("a shell");
        assert!(output.status.success(), "{command}: {output:?}");
    }
    commands.len()
}

impl Cluster {
    /// Runs `command` with `--admin`, and returns its stdout and stderr, whether or not it succeeds.
    pub(crate) async fn cli_output(&self, command: &str) -> String {
        let args = ["--admin", "unix:data/admin.sock"].into_iter().chain(command.split(' '));
        let output = Command::new(binary()).args(args).current_dir(self.directory()).output().await.expect("it runs");
        String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_suggested_in_cli_output_succeed_when_pasted() {
    let [east, mut west] = start(["us-east", "us-west"]).await;
    east.write("db.yaml", "service: shop/db\nport: \"8008\"\ninstances: []\n");
    east.write("broken.yaml", "service: shop/broken\n");
    let pasted = async |command, words| {
        let printed =
            wait_for(words, async || Some(east.cli_output(command).await).filter(|all| all.contains(words))).await;
        assert!(run_printed_commands(&printed, east.directory(), &[]).await > 0, "{printed}");
    };
    pasted("status", "problem list").await;
    pasted("service show shop/none", "service list").await;
    pasted("explain shop/web shop/db:8008", "service show shop/db").await;
    pasted("cluster evacuate nowhere", "cluster list").await;
    pasted("cluster evacuate us-west --percent 25 --interval 1s", "--undo").await;
    assert_eq!(east.ask(["cluster", "list"]).await["clusters"][1]["evacuated_percent"], 0);
    pasted("token create --cluster us-west --role voter", "set-role us-west voter").await;
    pasted("token create --cluster us-west --role keeper", "set-role us-west keeper").await;
    wait_for("no advice to demote the second of two keepers", async || {
        east.cli_output("ca show").await.contains("needs the key to take over").then_some(())
    })
    .await;
    west.crash().await;
    pasted("problem list", "cluster leave us-west").await;
    assert_eq!(east.status().await["clusters"]["down"], 0);
}
