//! The reference pages for commands and flags, generated from `--help`.

use std::process::Command;

use crate::{check_generated, escape, read};

const DAEMONS: [&str; 6] = [
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "kubelet",
    "kube-proxy",
    "keelson-gateway",
];

/// The parsed `--help` output of one command.
#[derive(Debug, Default, PartialEq)]
struct Help {
    about: String,
    usage: Vec<String>,
    /// Each subcommand's name and summary.
    commands: Vec<(String, String)>,
    /// Each argument's or flag's syntax and description.
    options: Vec<(String, String)>,
}

fn append(text: &mut String, more: &str) {
    if !text.is_empty() {
        // clap drops the final period of a description.
        text.push_str(if text.ends_with(['.', ':', ']']) { " " } else { ". " });
    }
    let words: Vec<&str> = more.trim_start_matches("- ").split_whitespace().collect();
    text.push_str(&words.join(" "));
}

fn parse(output: &str) -> Help {
    let mut help = Help::default();
    let mut section = "";
    for line in output.lines().filter(|line| !line.trim().is_empty()) {
        let text = line.trim();
        let indent = line.len() - line.trim_start().len();
        if let Some(usage) = line.strip_prefix("Usage: ") {
            section = "Usage:";
            help.usage.push(usage.to_owned());
        } else if section.is_empty() || (indent == 0 && !text.ends_with(':')) {
            append(&mut help.about, text);
        } else if indent == 0 {
            section = text;
        } else if section == "Usage:" {
            help.usage.push(text.to_owned());
        } else {
            let entries = match section {
                "Commands:" => &mut help.commands,
                _ => &mut help.options,
            };
            // clap indents an entry by 2 or 6 columns, and its description by more.
            match entries.last_mut().filter(|_| indent > 6) {
                Some((_, description)) => append(description, text),
                None => {
                    let (name, description) = text.split_once("  ").unwrap_or((text, ""));
                    entries.push((name.to_owned(), description.trim().to_owned()));
                }
            }
        }
    }
    help.commands.retain(|(name, _)| name != "help");
    help.options.retain(|(name, _)| name != "-h, --help");
    help
}

/// Runs `command`, such as `keelson pki`, with `--help`.
fn help(command: &str) -> Help {
    let mut words = command.split(' ');
    let program = testing::program(words.next().expect("a program"));
    let output = Command::new(program).args(words).arg("--help").env_clear().output();
    let output = output.expect(command);
    assert!(output.status.success(), "{command} --help: {output:?}");
    parse(&String::from_utf8_lossy(&output.stdout))
}

fn render(command: &str, help: &Help) -> String {
    let about = escape(help.about.trim_end_matches('.'));
    let mut page = format!("{about}.\n\n```text\n{}\n```\n", help.usage.join("\n"));
    if !help.commands.is_empty() {
        page.push_str("\n| Command | Description |\n|---|---|\n");
    }
    for (name, summary) in &help.commands {
        let anchor = command.replace(' ', "-");
        page += &format!("| [`{name}`](#{anchor}-{name}) | {} |\n", escape(summary));
    }
    if !help.options.is_empty() {
        page.push_str("\n| Option | Description |\n|---|---|\n");
    }
    for (syntax, description) in &help.options {
        page += &format!("| {} | {} |\n", escape(&format!("`{syntax}`")), escape(description));
    }
    page
}

fn render_with_subcommands(command: &str) -> String {
    let help = help(command);
    let level = if command.split(' ').count() > 2 { "###" } else { "##" };
    let mut page = format!("\n{level} {command}\n\n{}", render(command, &help));
    for (name, _) in &help.commands {
        page += &render_with_subcommands(&format!("{command} {name}"));
    }
    page
}

#[test]
fn command_reference_is_current() {
    let commands = render_with_subcommands("keelson");
    assert!(commands.contains("### keelson backup enable"), "{commands}");
    let introduction = "This page lists every subcommand and option of the `keelson` command-line tool.";
    let page = format!("# keelson command\n\n{introduction}\n{commands}");
    check_generated("docs/reference/keelson.md", &page);
}

#[test]
fn flag_references_are_current() {
    for daemon in DAEMONS {
        let help = help(daemon);
        assert!(help.options.len() > 10, "{daemon}: {help:?}");
        let mut page = format!(
            "# {daemon} flags\n\nThis page lists the flags of {daemon}. Set them in \
             [`extraArgs`](../install/cluster-configuration.md#other-flags-of-the-daemons), or for one node in \
             [`/etc/kubernetes/{daemon}.env`](configuration.md#files).\n\n"
        );
        if daemon == "kubelet" {
            page.push_str(
                "Most flags set a [configuration key](configuration.md#kubelet), which their description names. \
                 Flags for [ignored keys](ignored-keys.md#kubelet) have no effect.\n\n",
            );
        }
        page += &render(daemon, &help);
        check_generated(&format!("docs/reference/{daemon}.md"), &page);
    }
}

#[test]
fn default_ports_are_documented() {
    let page = read("docs/reference/ports.md");
    let documented: Vec<&str> = page.split(|c: char| !c.is_ascii_digit()).collect();
    let mut count = 0;
    for (syntax, description) in DAEMONS.iter().flat_map(|daemon| help(daemon).options) {
        let Some((_, default)) = description.rsplit_once("[default: ") else {
            continue;
        };
        let default = default.trim_end_matches(']');
        let port = match default.rsplit_once(':') {
            Some((_, port)) => port,
            None if syntax.contains("-port ") => default,
            None => continue,
        };
        if port.parse::<u16>().is_ok() {
            count += 1;
            assert!(
                documented.contains(&port),
                "ports.md lacks {port}, the default of {syntax}"
            );
        }
    }
    assert!(count >= 7, "only {count} default ports were found");
}

#[test]
fn short_and_long_help_are_parsed() {
    let output = "Does it\n\nUsage: a [OPTIONS]\n       a <COMMAND>\n\nCommands:\n  b     First\n  help  Help\n\n\
                  Options:\n  -c, --cc  Short\n      --d <D>\n          Long\n\n          [default: 1]\n  -h, --help\n";
    let pair = |name: &str, text: &str| (name.to_owned(), text.to_owned());
    let expected = Help {
        about: "Does it".into(),
        usage: vec!["a [OPTIONS]".into(), "a <COMMAND>".into()],
        commands: vec![pair("b", "First")],
        options: vec![pair("-c, --cc", "Short"), pair("--d <D>", "Long. [default: 1]")],
    };
    assert_eq!(parse(output), expected);
}
