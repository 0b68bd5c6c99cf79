//! Splits a page of the manual into the steps that a reader carries out.

use std::path::Path;

/// An `sh` block.
#[derive(Debug, PartialEq)]
pub struct Example {
    /// Page and line number, as in `README.md:7`.
    pub place: String,
    pub commands: Vec<String>,
    /// The `text` block that directly follows.
    pub output: Option<String>,
}

#[derive(Debug, PartialEq)]
pub enum Step {
    Run(Example),
    /// A block after a sentence that ends with "as `PATH`:".
    Save {
        path: String,
        content: String,
    },
    /// A block after a sentence that ends with "to `PATH`:".
    Append {
        path: String,
        content: String,
    },
}

/// The steps of a page, after replacing each text in `substitutions`, which must occur.
pub fn steps(page: &str, substitutions: &[(&str, &str)]) -> Vec<Step> {
    let mut text = std::fs::read_to_string(Path::new("..").join(page)).expect(page);
    for (original, replacement) in substitutions {
        assert!(text.contains(original), "{page} no longer has {original:?}");
        text = text.replace(original, replacement);
    }
    parse(page, &text)
}

fn parse(page: &str, text: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut lines = text.lines().zip(1..);
    // The last line of prose, or the opening fence of the last block.
    let mut previous = "";
    while let Some((line, number)) = lines.next() {
        let line = line.trim();
        if let Some(language) = line.strip_prefix("```") {
            let body = lines.by_ref().map(|(line, _)| line);
            let content = Vec::from_iter(body.take_while(|line| line.trim() != "```")).join("\n") + "\n";
            if language == "sh" {
                steps.push(Step::Run(Example {
                    place: format!("{page}:{number}"),
                    commands: commands(&content),
                    output: None,
                }));
            } else if let ("text", "```sh", Some(Step::Run(example))) = (language, previous, steps.last_mut()) {
                example.output = Some(content);
            } else if let Some(path) = final_path(previous, " as") {
                steps.push(Step::Save { path, content });
            } else if let Some(path) = final_path(previous, " to") {
                steps.push(Step::Append { path, content });
            }
        }
        if !line.is_empty() {
            previous = line;
        }
    }
    steps
}

/// One command per line, without comments. A block with a here-document stays whole.
fn commands(block: &str) -> Vec<String> {
    if block.contains("<<EOF") {
        return vec![block.to_owned()];
    }
    let commands = block.lines().filter_map(|line| line.split(" #").next());
    commands.map(|command| command.trim().to_owned()).collect()
}

fn final_path(sentence: &str, preposition: &str) -> Option<String> {
    let (before, path) = sentence.strip_suffix("`:")?.rsplit_once(" `")?;
    before.ends_with(preposition).then(|| path.to_owned())
}

#[test]
fn output_belongs_to_the_commands_directly_before_it() {
    let page = "```sh\na # b\n```\n\n```text\nc\n```\n```sh\nd\n```\nSave this as `e`:\n\n```text\nf\n```\n";
    let expected = [
        Step::Run(Example {
            place: "p:1".into(),
            commands: vec!["a".into()],
            output: Some("c\n".into()),
        }),
        Step::Run(Example {
            place: "p:8".into(),
            commands: vec!["d".into()],
            output: None,
        }),
        Step::Save {
            path: "e".into(),
            content: "f\n".into(),
        },
    ];
    assert_eq!(parse("p", page), expected);
}
