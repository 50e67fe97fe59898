//! Reads the steps of a guide in `docs/operating`, so that a test can follow them.
//!
//! In a guide, an indented block holds commands, or lines for a configuration file. A fenced `text` block
//! shows the output of the last command before that block. [`shows`] defines how this output is compared with
//! the real output.

use std::{fs, mem, path::Path};

use pulldown_cmark::{CodeBlockKind, Event, Parser, Tag, TagEnd};

/// One indented block of a guide.
#[derive(Clone)]
pub(crate) struct Step {
    /// The prose since the previous block. It names the machines on which the step is done.
    pub(crate) text: String,
    pub(crate) block: String,
    /// What the last command prints according to the guide. Empty if the guide shows no output.
    pub(crate) output: String,
}

/// Returns the steps between the heading `section` and the next heading of any level.
pub(crate) fn steps(guide: &str, section: &str) -> Vec<Step> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operating").join(guide);
    let steps = parse(&fs::read_to_string(path).unwrap(), section);
    assert!(!steps.is_empty(), "{guide} has no steps under the heading {section:?}");
    steps
}

fn parse(markdown: &str, section: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut is_in_section = false;
    let mut text = String::new();
    let mut events = Parser::new(markdown);
    while let Some(event) = events.next() {
        match event {
            Event::Start(Tag::Heading { level, .. }) => {
                is_in_section = text_until(TagEnd::Heading(level), &mut events) == section;
                text.clear();
            }
            Event::Start(Tag::CodeBlock(kind)) if is_in_section => {
                let block = text_until(TagEnd::CodeBlock, &mut events);
                let text = mem::take(&mut text);
                if kind == CodeBlockKind::Indented {
                    steps.push(Step { text, block, output: String::new() });
                } else if kind == CodeBlockKind::Fenced("text".into())
                    && let Some(step) = steps.last_mut()
                {
                    step.output += &block;
                }
            }
            Event::Text(part) => text += &part,
            Event::Code(part) => text += &format!("`{part}`"),
            Event::SoftBreak | Event::End(TagEnd::Paragraph) => text.push(' '),
            _ => {}
        }
    }
    steps
}

fn text_until(end: TagEnd, events: &mut Parser<'_>) -> String {
    let mut text = String::new();
    for event in events.take_while(|event| *event != Event::End(end)) {
        if let Event::Text(part) | Event::Code(part) = event {
            text += &part;
        }
    }
    text
}

/// Returns whether `shown`, the sample output in a guide, is a correct excerpt of `printed`, the real output
/// of the command.
///
/// Each line of `shown` must match a line of `printed`, in the same order. `…` and `...` match any text, any
/// number matches any other, and spacing is ignored. The words "leader" and "follower" match each other,
/// because any node may be the leader. `tests/containers/support.py` applies the same rule.
pub(crate) fn shows(shown: &str, printed: &str) -> bool {
    let mut printed = printed.lines().map(normalise);
    let mut patterns = shown.lines().map(normalise).filter(|line| !line.is_empty() && line != "…");
    patterns.all(|pattern| printed.any(|line| matches(&pattern, &line)))
}

fn normalise(line: &str) -> String {
    let line = line.replace("...", "…").replace("follower", "leader");
    let mut normal = String::new();
    for character in Vec::from_iter(line.split_whitespace()).join(" ").chars() {
        if !character.is_ascii_digit() {
            normal.push(character);
        } else if !normal.ends_with('0') {
            normal.push('0');
        }
    }
    normal
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('…') else { return pattern == line };
    let Some(rest) = line.strip_prefix(start) else { return false };
    (0..=rest.len()).filter_map(|skipped| rest.get(skipped..)).any(|tail| matches(pattern, tail))
}

#[test]
fn shown_output_may_differ_only_in_its_variable_parts() {
    let printed = "joined as node 12\n\ntoken   voter.7d79@host\ndone\n";
    for right in ["", "joined as node 3\n…\ndone", "token voter.…@host", "joined ..."] {
        assert!(shows(right, printed), "{right}");
    }
    for wrong in ["joined", "left as node 12", "done\njoined …", "token …@other", "done\ndone"] {
        assert!(!shows(wrong, printed), "{wrong}");
    }
}

#[test]
fn shown_output_belongs_to_the_command_before_it() {
    let markdown = "# A\n\n    one\n\n```text\nfirst\n```\n\n    two\n\n# B\n\n```text\nother\n```\n";
    let outputs = Vec::from_iter(parse(markdown, "A").into_iter().map(|step| step.output));
    assert_eq!(outputs, ["first\n", ""]);
}
