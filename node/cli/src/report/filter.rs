//! Decides what a report may contain. The rules form an allow-list, and all other text is replaced by
//! [`OMITTED`]. So a new message or field cannot leak a name or a secret.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use chrono::DateTime;
use serde_json::{Map, Value};

/// The placeholder for text that is not on the allow-list.
const OMITTED: &str = "…";

/// The literal text of Holdfast's own messages, without the values that are inserted at run time. There is
/// one phrase per line. `node/cli/build.rs` collects the phrases.
const PHRASES: &str = include_str!(concat!(env!("OUT_DIR"), "/phrases.txt"));

/// Messages that systemd and the Rust runtime print when a process dies. Like Holdfast's own messages, they
/// are not redacted.
const OTHER_PHRASES: [&str; 6] = [
    "Main process exited, code=exited",
    "Main process exited, code=killed",
    "Main process exited, code=dumped",
    "killed by the OOM killer",
    "Scheduled restart job",
    "panicked at",
];

/// The highest error number of Linux.
const ERRNO_MAX: i32 = 133;

/// The log fields whose numeric values are kept. GUIDs and lease keys are not listed, because they could be
/// used to reclaim a handle.
const NUMBER_FIELDS: &str = "barrier durable_file_id failover incarnation log_index newest node_id nodes \
    opens pid pnn process status term version view";

/// The JSON fields whose values Holdfast generates itself, and which are therefore safe to keep.
const OWN_FIELDS: &str = "cause close_reason cluster_id condition id kind level log_format reason \
    remediation remedy result role sidecar smb_service step time took_over_at verdict version what";

/// The JSON and log fields that name a user, a file, a share or a machine. They are kept only with
/// `--with-names`.
const NAME_FIELDS: &str = "address client client_address host mounts name node_name path program \
    public_addresses relaxed_shares share unprotected_shares user user_sid";

/// The `smb.conf` options whose values are always shown. The values `Yes` and `No` are shown for any option.
const OWN_OPTIONS: [&str; 12] = [
    "deadtime",
    "fileid:algorithm",
    "holdfast:durability",
    "max connections",
    "max smbd processes",
    "security",
    "server max protocol",
    "server min protocol",
    "server role",
    "server signing",
    "server smb encrypt",
    "vfs objects",
];

/// The options of `smb.conf` whose value is shown only with `--with-names`.
const NAME_OPTIONS: [&str; 7] =
    ["force group", "force user", "netbios name", "path", "realm", "valid users", "workgroup"];

/// Redacts all text in a report that is not on an allow-list.
pub(super) struct Filter {
    with_names: bool,
    /// The allowed phrases, indexed by their first word. `Reverse` makes a phrase sort before any shorter
    /// phrase that is a prefix of it, so a search finds the longest match first.
    phrases: BTreeMap<String, BTreeSet<Reverse<String>>>,
}

impl Filter {
    /// Builds the filter. With `with_names`, names are kept too. The output of other programs is never kept,
    /// because it may contain passwords.
    pub(super) fn new(with_names: bool) -> Self {
        let mut filter = Self { with_names, phrases: BTreeMap::new() };
        PHRASES.lines().chain(OTHER_PHRASES).for_each(|phrase| filter.admit(phrase));
        (1..=ERRNO_MAX).for_each(|number| filter.admit(&io::Error::from_raw_os_error(number).to_string()));
        filter
    }

    fn admit(&mut self, phrase: &str) {
        let phrase = phrase.trim_matches(|character| !is_of_word(character));
        self.phrases.entry(first_word(phrase).to_owned()).or_default().insert(Reverse(phrase.to_owned()));
    }

    /// Redacts the strings in `value`, a JSON document that this program has produced. `field` is the key
    /// under which `value` is stored. With `--with-names`, each string in one of the `NAME_FIELDS` is kept
    /// and added to the allow-list. That name is then also kept in any text that is filtered later.
    pub(super) fn document(&mut self, field: &str, value: &mut Value) {
        match value {
            Value::Object(fields) => fields.iter_mut().for_each(|(field, value)| self.document(field, value)),
            Value::Array(values) => values.iter_mut().for_each(|value| self.document(field, value)),
            Value::String(name) if has(NAME_FIELDS, field) && self.with_names => self.admit(name),
            Value::String(name) if has(NAME_FIELDS, field) => OMITTED.clone_into(name),
            // In fields that Holdfast generates itself, versions and single words are safe to keep. A longer
            // value may mention private names, so the next arm filters it.
            Value::String(text) if has(OWN_FIELDS, field) && (field == "version" || !text.contains(' ')) => {}
            Value::String(text) => *text = self.text(text),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Filters free text, keeping only allowed phrases and numbers that have a label or a unit.
    pub(super) fn text(&self, text: &str) -> String {
        let mut kept = String::new();
        let mut is_omitting = false;
        let mut at = 0;
        while let Some(gap_len) = text[at..].find(is_of_word) {
            let (before, rest) = text.split_at(at + gap_len);
            let admitted = self.phrase_at(rest).or_else(|| number_at(before, rest));
            // Drop the punctuation between two omitted words, because it may be part of a private name.
            if admitted.is_some() || !is_omitting {
                kept.extend(before[at..].chars().filter(is_punctuation));
                kept += admitted.unwrap_or(OMITTED);
            }
            is_omitting = admitted.is_none();
            at = before.len() + admitted.unwrap_or_else(|| first_word(rest)).len();
        }
        kept.extend(text[at..].chars().filter(is_punctuation));
        kept
    }

    /// Returns the longest allowed phrase at the start of `rest`.
    fn phrase_at<'a>(&self, rest: &'a str) -> Option<&'a str> {
        self.phrases.get(first_word(rest))?.iter().find_map(|Reverse(phrase)| {
            let after = rest.strip_prefix(phrase)?;
            (!after.starts_with(is_of_word)).then(|| &rest[..phrase.len()])
        })
    }

    /// Filters a log line, which may be text or JSON. The result is always text.
    pub(super) fn log_line(&mut self, line: &str) -> String {
        let converted = serde_json::from_str(line).ok().map(as_text);
        let mut rest = converted.as_deref().unwrap_or(line);
        let mut kept = String::new();
        let head: [fn(&str) -> bool; 4] = [
            |word| DateTime::parse_from_rfc3339(word).is_ok(),
            |word| ["TRACE", "DEBUG", "INFO", "WARN", "ERROR"].contains(&word),
            is_target,
            // Allow "starting" explicitly, because it is the only log message that consists of a single word.
            |word| word == "starting",
        ];
        for is_expected in head {
            let next = rest.trim_start().split_once(' ');
            let Some((word, after)) = next.filter(|(word, _)| is_expected(word)) else { break };
            kept.extend([word, " "]);
            rest = after;
        }
        if self.with_names {
            self.admit_names_of(rest);
        }
        kept + &self.text(rest)
    }

    /// Adds the values of the `NAME_FIELDS` in a log line to the allow-list. A value may contain spaces, so
    /// it is taken to end where the next `key=value` field begins.
    fn admit_names_of(&mut self, line: &str) {
        let words = Vec::from_iter(line.split(' '));
        for field in words.chunk_by(|_, next| !next.contains('=')) {
            match field[0].split_once('=') {
                // Stop here, because the rest of the line may be another program's output, which can contain
                // secrets.
                Some(("output" | "error", _)) => return,
                Some((key, value)) if has(NAME_FIELDS, key) && !value.contains('=') => {
                    self.admit(&field.join(" "));
                }
                _ => {}
            }
        }
    }

    /// Filters a line that `testparm` has printed.
    pub(super) fn smb_conf_line(&self, line: &str) -> Option<String> {
        if line.starts_with('[') {
            let is_kept = self.with_names || ["[global]", "[homes]", "[printers]"].contains(&line);
            return Some(if is_kept { line.to_owned() } else { format!("[{OMITTED}]") });
        }
        let (option, value) = line.strip_prefix('\t')?.split_once(" = ")?;
        let is_listed = OWN_OPTIONS.contains(&option) || (self.with_names && NAME_OPTIONS.contains(&option));
        // Samba accepts any name for a parametric option (`module:name`), so the name may be private too.
        let option = if is_listed || !option.contains(':') { option } else { OMITTED };
        let value = if is_listed || ["Yes", "No"].contains(&value) { value } else { OMITTED };
        Some(format!("\t{option} = {value}"))
    }
}

fn has(fields: &str, field: &str) -> bool {
    fields.split(' ').any(|listed| listed == field)
}

fn is_of_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

fn is_punctuation(character: &char) -> bool {
    " \n.,:;?()[]`\"=".contains(*character)
}

fn first_word(text: &str) -> &str {
    text.split(|character| !is_of_word(character)).next().unwrap_or_default()
}

/// Whether a word is the `tracing` target of a log line, such as `smb_service::opens:`.
fn is_target(word: &str) -> bool {
    let is_path = word.chars().all(|character| is_of_word(character) || character == ':');
    let name = word.split(':').next().unwrap_or_default();
    let is_of_sidecar = daemon::telemetry::SIDECAR_CRATES.contains(&name);
    let is_known = is_of_sidecar || ["clusterd", "openraft", "audit"].contains(&name);
    is_path && is_known && word.ends_with(':')
}

/// Returns the number at the start of `rest`, provided that it has a label or a unit. A bare number could be
/// the name of a user or a file.
fn number_at<'a>(before: &str, rest: &'a str) -> Option<&'a str> {
    let word = first_word(rest);
    let token = rest.split([' ', ',', ':', ';', '/']).next()?;
    let next = first_word(rest[token.len()..].strip_prefix(' ').unwrap_or_default());
    let is_number = |text: &str, radix| {
        let is_address = text.matches('.').count() > 2;
        !text.is_empty()
            && !is_address
            && text.chars().all(|digit| digit.is_digit(radix) || ".\"".contains(digit))
    };
    if let Some((field, value)) = token.split_once('=') {
        let radix = if field == "durable_file_id" { 16 } else { 10 };
        return (has(NUMBER_FIELDS, field) && is_number(value, radix)).then_some(token);
    }
    let is_quantity = is_number(token, 10) && ["ms", "s", "MiB"].contains(&next);
    let is_node = token == "node" && is_number(next, 10);
    if is_quantity || is_node {
        return Some(&rest[..token.len() + 1 + next.len()]);
    }
    let is_labelled = [" node ", "Samba ", ".rs:"].iter().any(|label| before.ends_with(label));
    [token, word].into_iter().find(|number| is_labelled && is_number(number, 10))
}

/// Converts a line of a JSON log to the text log format.
fn as_text(mut fields: Map<String, Value>) -> String {
    let plain = |value: Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let mut take = |field| fields.remove(field).map(plain).unwrap_or_default();
    let head = format!("{} {} {}: {}", take("timestamp"), take("level"), take("target"), take("message"));
    fields.into_iter().fold(head, |line, (field, value)| format!("{line} {field}={}", plain(value)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HEAD: &str =
        "2026-01-02T03:04:05.678Z WARN smb_service::opens: reclaim refused; the handle is lost";

    #[test]
    fn a_log_keeps_its_messages_and_loses_names_that_look_like_its_words() {
        let mut filter = Filter::new(false);
        for name in ["anna", "node", "quorum/leader.log", "4711", "图表 é.odt", "192.0.2.7", "x term=b"] {
            let text = format!("{HEAD} durable_file_id=1f path={name} term=3");
            let json = json!({
                "timestamp": "2026-01-02T03:04:05.678Z", "level": "WARN", "target": "smb_service::opens",
                "message": "reclaim refused; the handle is lost", "durable_file_id": "1f", "path": name, "term": 3,
            });
            for line in [text, json.to_string()] {
                assert_eq!(filter.log_line(&line), format!("{HEAD} durable_file_id=1f … term=3"));
            }
        }
    }

    #[test]
    fn names_on_request_bring_no_secrets() {
        let line = format!("{HEAD} path=my plan.odt lease_key=0123 output=mount user=anna%hunter2");
        assert_eq!(Filter::new(true).log_line(&line), format!("{HEAD} path=my plan.odt …"));
    }

    #[test]
    fn what_explains_a_failure_is_kept() {
        let filter = Filter::new(false);
        for text in [
            "node 2: No space left on device (os error 28)",
            "panicked at node/cli/src/lib.rs:12",
            "the sidecar of node 3 has not answered for 12.3 s",
        ] {
            assert_eq!(filter.text(text), text);
        }
    }

    #[test]
    fn an_unknown_field_or_option_is_omitted() {
        let mut filter = Filter::new(true);
        let mut document = json!({ "role": "leader", "term": 3, "new": [{ "password": "hunter2" }] });
        filter.document("", &mut document);
        assert_eq!(document, json!({ "role": "leader", "term": 3, "new": [{ "password": "…" }] }));
        for (line, kept) in [
            ("\tkernel oplocks = No", "\tkernel oplocks = No"),
            ("\tpreexec = login hunter2", "\tpreexec = …"),
            ("\tanna:password = hunter2", "\t… = …"),
        ] {
            assert_eq!(filter.smb_conf_line(line).unwrap(), kept);
        }
    }
}
