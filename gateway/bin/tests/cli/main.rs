//! The command line as people and scripts meet it: help, exit codes and where output goes.

mod admin;
mod reference;

use std::path::Path;
use std::process::{Command, Output};
use std::sync::LazyLock;

fn isthmus(arguments: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_isthmus"));
    command.env_remove("ISTHMUS_ADMIN").args(arguments.split_whitespace()).output().expect("the binary runs")
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).expect("text")
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).expect("text")
}

/// The commands that `-h` lists below `of`, each before its own subcommands.
fn subcommands(of: &str) -> Vec<String> {
    let help = stdout(&isthmus(&format!("{of} -h")));
    let sections = help.split_once("Usage:").expect("a usage line").1.split("\n\n").skip(1);
    let lists = sections.take_while(|section| !section.starts_with("Options:"));
    let lines = lists.filter(|section| of.is_empty() || section.starts_with("Commands:")).flat_map(str::lines);
    let names =
        lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).filter(|name| !["", "help"].contains(name));
    let commands = names.map(|name| format!("{of} {name}").trim().to_owned());
    commands.flat_map(|command| [vec![command.clone()], subcommands(&command)].concat()).collect()
}

/// Returns the full name of every command, such as `service list`.
fn commands() -> Vec<String> {
    static COMMANDS: LazyLock<Vec<String>> = LazyLock::new(|| subcommands(""));
    let commands = COMMANDS.clone();
    assert!(commands.iter().any(|command| command == "service list"), "{commands:?}");
    commands
}

#[test]
fn help_examples_are_not_wrapped_in_a_narrow_terminal() {
    for command in commands().into_iter().chain([String::new()]) {
        let [narrow, wide] = ["40", "100"].map(|columns| {
            let mut help = Command::new(env!("CARGO_BIN_EXE_isthmus"));
            stdout(
                &help.env("COLUMNS", columns).args(command.split_whitespace()).arg("--help").output().expect("it runs"),
            )
        });
        assert_ne!(narrow, wide, "the rest of the help of `{command}` follows the terminal");
        let [narrow, wide] = [&narrow, &wide].map(|help| help.split_once("Examples:\n").expect("examples").1);
        assert_eq!(narrow, wide);
        assert!(wide.lines().all(|line| line.len() <= 100), "continue the line with a backslash: {wide}");
    }
}

#[test]
fn the_groups_of_the_help_list_every_command_once() {
    // The pages for man come from the parser's own list of commands.
    let directory = tempfile::tempdir().expect("a directory");
    assert!(isthmus(&format!("man --out {}", directory.path().display())).status.success());
    let pages = std::fs::read_dir(directory.path()).expect("a directory");
    let mut pages: Vec<_> = pages.map(|page| page.expect("listed").file_name().display().to_string()).collect();
    let mut listed: Vec<_> =
        commands().iter().map(|command| format!("isthmus-{}.1", command.replace(' ', "-"))).collect();
    listed.push("isthmus.1".to_owned());
    pages.sort();
    listed.sort();
    assert_eq!(listed, pages, "add the command to a group in gateway/cli/src/help.rs");
}

#[test]
fn the_first_screen_of_the_help_has_the_daily_commands() {
    let help = stdout(&isthmus("--help"));
    let screen: Vec<&str> = help.lines().take(24).filter_map(|line| line.split_whitespace().next()).collect();
    for command in ["demo", "install", "setup", "token", "status", "problem", "explain", "cluster", "service"] {
        assert!(screen.contains(&command), "{command}: {help}");
    }
    assert!(help.lines().take_while(|line| *line != "Options:").all(|line| line.len() <= 80), "{help}");
}

#[test]
fn every_command_has_help_with_examples() {
    for command in commands() {
        let help = isthmus(&format!("{command} --help"));
        assert!(help.status.success(), "{command}: {}", stderr(&help));
        assert!(stdout(&help).contains("Examples:\n"), "{command}: {}", stdout(&help));
    }
}

#[test]
fn completions_are_generated_and_every_command_has_a_man_page() {
    for (shell, begins) in [("bash", "_isthmus()"), ("zsh", "#compdef isthmus"), ("fish", "# Print an optspec")] {
        let text = stdout(&isthmus(&format!("completion {shell}")));
        assert!(text.starts_with(begins) && text.contains("explain"), "{shell}: {text}");
    }
    let directory = tempfile::tempdir().expect("a directory");
    let written = isthmus(&format!("man --out {}", directory.path().display()));
    assert!(written.status.success(), "{}", stderr(&written));
    for command in commands() {
        let page = directory.path().join(format!("isthmus-{}.1", command.replace(' ', "-")));
        let text = std::fs::read_to_string(page).unwrap_or_default();
        assert!(text.contains(".TH ") && text.contains("Examples:"), "{command}: {text}");
    }
}

#[test]
fn wrong_usage_exits_with_2() {
    for arguments in [
        "",
        "nothing",
        "gateway",
        "gateway --config g.yaml --join not-a-token",
        "service show reviews",
        "token create",
        "token create --cluster a --workload b/c",
        "token create --cluster A",
        "token create --cluster a --ttl 10",
        "token delete x",
        "--admin tcp:1 status",
        "sample-app --service reviews",
        "install -n shop",
        "cluster fence us-west",
        "setup --undo gateway",
        "sidecar show reviews",
        "service wait",
        "registry discard",
        "--context us-east registry recover --config g.yaml",
    ] {
        let output = isthmus(arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments}: {}", stderr(&output));
    }
}

#[test]
fn error_message_does_not_echo_a_damaged_token() {
    let secret = "QAaWYMGTTPaBxyz-_damaged";
    for arguments in [
        format!("gateway --config g.yaml --join isthmus1.{secret}"),
        format!("gateway --config g.yaml --join sthmus1.{secret}"),
        format!("gateway --config g.yaml --jion isthmus1.{secret}"),
        format!("gateway --config g.yaml --jion=isthmus1.{secret}"),
        format!("gateway --config g.yaml isthmus1.{secret}"),
        format!("token delete isthmus1.{secret}"),
        format!("isthmus1.{secret}"),
    ] {
        let output = isthmus(&arguments);
        let message = stderr(&output);
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(!message.contains("QAa") && !message.contains("xyz"), "{message}");
        assert!(!message.is_empty());
    }
    let message = stderr(&isthmus("gateway --config g.yaml --join isthmus1.AbC"));
    assert!(message.contains("--join: the token is damaged: copy it again"), "{message}");
}

#[test]
fn a_gateway_that_cannot_be_reached_exits_with_3_and_says_what_to_check() {
    for arguments in ["status", "-o json cluster list", "token create --cluster us-west", "service show shop/reviews"] {
        let output = isthmus(&format!("--admin unix:/nowhere/admin.sock {arguments}"));
        assert_eq!(output.status.code(), Some(3), "{arguments}");
        let message = stderr(&output);
        assert!(message.contains("cannot reach the gateway at unix:/nowhere/admin.sock"), "{message}");
        assert!(message.contains("Check that it runs"), "{message}");
    }
}

#[test]
fn the_admin_address_can_come_from_the_environment() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_isthmus"));
    let output = command.env("ISTHMUS_ADMIN", "http://127.0.0.1:1").arg("status").output().expect("the binary runs");
    assert_eq!(output.status.code(), Some(3));
    assert!(stderr(&output).contains("http://127.0.0.1:1"), "{}", stderr(&output));
}

#[test]
fn config_errors_are_reported_with_their_line_numbers() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("gateway.yaml");
    std::fs::write(
        &file,
        "federation: acme.mesh\ncluster: us-east\nlocality: US\nsurprise: 1\ndata_dir: d\nmanifests: m\n",
    )
    .expect("written");
    let file = file.display();
    for arguments in [format!("config check {file}"), format!("config show {file}"), format!("gateway -c {file}")] {
        let output = isthmus(&arguments);
        assert_eq!(output.status.code(), Some(1), "{arguments}");
        let message = stderr(&output);
        let lines: Vec<&str> = message.lines().collect();
        assert!(lines[0].starts_with(&format!("{file}:3: `locality`: ")), "{message}");
        assert!(lines[1].starts_with(&format!("{file}:4: `surprise` is not a field")), "{message}");
        assert_eq!(lines.len(), 2, "{message}");
    }
    std::fs::write(directory.path().join("slip.yaml"), "adress: 10.0.0.5\n").expect("written");
    let slip = stderr(&isthmus(&format!("config check {}", directory.path().join("slip.yaml").display())));
    assert!(slip.contains("`adress` is not a field; did you mean `address`?"), "{slip}");
    let json = isthmus(&format!("-o json config check {file}"));
    assert!(stdout(&json).contains("\"line\": 3"), "{}", stdout(&json));
    assert_eq!(json.status.code(), Some(1));
}

#[test]
fn broken_pipe_exits_with_141_and_prints_no_error() {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/examples/gateway.yaml");
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_isthmus"));
    let output = command.args(["config", "show"]).arg(example).stdout(writer).output().expect("the binary runs");
    assert_eq!((output.status.code(), stderr(&output).as_str()), (Some(141), ""));
}

#[test]
fn example_config_passes_check_and_round_trips_through_show() {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/examples/gateway.yaml");
    let checked = isthmus(&format!("config check {}", example.display()));
    assert_eq!((checked.status.code(), stdout(&checked).as_str()), (Some(0), "ok\n"), "{}", stderr(&checked));

    let shown = stdout(&isthmus(&format!("config show {}", example.display())));
    let directory = tempfile::tempdir().expect("a directory");
    let copy = directory.path().join("copy.yaml");
    std::fs::write(&copy, &shown).expect("written");
    assert_eq!(stdout(&isthmus(&format!("config show {}", copy.display()))), shown);
}

#[test]
fn manifest_check_accepts_principals_of_any_federation() {
    let page = include_str!("../../../../docs/how-to/access-policies.md");
    let policies = page.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next()).expect("an example");
    let directory = tempfile::tempdir().expect("a directory");
    std::fs::write(directory.path().join("policies.yaml"), policies).expect("written");
    let checked = isthmus(&format!("check -f {}", directory.path().display()));
    assert!(policies.contains("us-west.acme.mesh/") && checked.status.success(), "{checked:?}");
    assert!(!stdout(&checked).contains("warning"), "{}", stdout(&checked));
}

#[test]
fn manifest_check_accepts_loopback_addresses_only_with_allow_loopback() {
    let file = tempfile::NamedTempFile::with_suffix(".yaml").expect("a file");
    std::fs::write(&file, "{service: shop/reviews, port: 9080, instances: [127.0.0.21]}").expect("written");
    let check = |flag| isthmus(&format!("check --strict -f {}{flag}", file.path().display()));
    let refused = check("");
    assert!(!refused.status.success() && stdout(&refused).contains("is a loopback address"), "{refused:?}");
    assert_eq!(stdout(&check(" --allow-loopback")), "ok\n");
}
