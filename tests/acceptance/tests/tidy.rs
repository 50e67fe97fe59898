//! Automatic checks of the rules for code and documents. Each check has a control: a sample text that breaks
//! the rule, and that the check must reject.

#[macro_use]
extern crate runner;

#[path = "tidy/imports.rs"]
mod imports;

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::Write,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use harness::cluster::{RUN_AS, RUN_AS_HOLDFAST};
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

/// The files that are exempt from the rules, because they have to mention the forbidden words.
const EXCEPTIONS: [&str; 2] = ["tests/acceptance/tests/tidy.rs", "docs/glossary.md"];

fn main() -> std::process::ExitCode {
    runner::main()
}

/// The root of the workspace.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the crate is in the workspace")
}

/// All files with one of these extensions: their paths below the root, and their texts.
fn files(extensions: &[&str]) -> BTreeMap<String, String> {
    let (mut found, mut directories) = (BTreeMap::new(), vec![root().to_owned()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.strip_prefix(root()).unwrap().to_str().expect("UTF-8").to_owned();
            // Skip generated directories. This includes those below `debian`, where `make deb` leaves copies
            // of the documents.
            let is_generated =
                path.ends_with("target") || path.ends_with(".git") || name.starts_with("debian/");
            if path.is_dir() && !is_generated {
                directories.push(path);
            } else if extensions.iter().any(|extension| path.extension().is_some_and(|own| own == *extension))
                && !EXCEPTIONS.contains(&&*name)
            {
                found.insert(name, fs::read_to_string(path).unwrap());
            }
        }
    }
    assert!(!found.is_empty(), "no files with {extensions:?}");
    found
}

/// Applies a rule to all files, and fails with every line that breaks it.
#[track_caller]
fn assert_rule(extensions: &[&str], rule: impl Fn(&str, &str) -> Vec<String>) {
    let broken = |(path, text): (&String, &String)| {
        rule(path, text).into_iter().map(|what| format!("{path}: {what}")).collect::<Vec<_>>()
    };
    let broken: Vec<_> = files(extensions).iter().flat_map(broken).collect();
    assert!(broken.is_empty(), "{broken:#?}");
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

/// Words that must not appear in the code under the path `below`. Files under `except` are exempt.
struct Forbidden {
    below: &'static str,
    except: &'static str,
    words: &'static [&'static str],
}

/// The paths and imports of `sleep` and `sleep_until`.
const SLEEPS: &[&str] = &["::sleep", "{sleep", ", sleep,", ", sleep}", ", sleep_until"];

const FORBIDDEN: [Forbidden; 15] = [
    // The replicated state must be deterministic and independent of the disk formats. Hash maps are not
    // listed here, because Clippy already forbids them.
    Forbidden {
        below: "statedb/src/state",
        except: "nothing",
        words: &[
            "SystemTime",
            "Instant",
            "std::fs",
            "std::net",
            "std::io",
            "std::thread",
            "std::env",
            "rand::",
            "tokio",
            "async ",
            "serde",
            "prost",
            "crate::store",
        ],
    },
    // The store knows nothing of opens.
    Forbidden { below: "statedb/src/store", except: "nothing", words: &["crate::state", "OpenDescription"] },
    Forbidden { below: "", except: "node/cluster/src/raft", words: &["openraft::"] },
    // Tests with these attributes would never run, because these programs do not use the standard test
    // runner.
    Forbidden { below: "tests/acceptance/tests", except: "nothing", words: &["tokio::test", "#[ignore"] },
    Forbidden { below: "node/cli/tests", except: "nothing", words: &["tokio::test", "#[ignore"] },
    Forbidden { below: "samba/shim/tests", except: "nothing", words: &["tokio::test", "#[ignore"] },
    Forbidden { below: "tests/programs/src/bin", except: "nothing", words: &["#[test]", "tokio::test"] },
    // Tests must not sleep. They wait for a condition with `wait::until!`, or explain a fixed delay with
    // `wait::let_pass`.
    Forbidden { below: "tests/acceptance/tests", except: "nothing", words: SLEEPS },
    Forbidden { below: "node/cli/tests", except: "nothing", words: SLEEPS },
    Forbidden { below: "node/cluster/src/raft/tests", except: "nothing", words: SLEEPS },
    Forbidden { below: "node/daemon/src/api/rpc/tests", except: "nothing", words: SLEEPS },
    Forbidden { below: "samba/records/tests", except: "nothing", words: SLEEPS },
    Forbidden { below: "samba/shim/tests", except: "nothing", words: SLEEPS },
    // A program that links the shim gets its `sendmsg`, `writev` and `pwrite`.
    Forbidden { below: "", except: "nothing", words: &["holdfast_tdb::"] },
    // No placeholders or debugging output may be left in the code.
    Forbidden { below: "", except: "nothing", words: &["todo!(", "unimplemented!(", "dbg!("] },
];

fn forbidden_words(path: &str, text: &str) -> Vec<String> {
    let applies = |rule: &&Forbidden| path.starts_with(rule.below) && !path.starts_with(rule.except);
    let words: Vec<_> = FORBIDDEN.iter().filter(applies).flat_map(|rule| rule.words).collect();
    let code = text.lines().filter(|line| !is_comment(line));
    code.filter(|line| words.iter().any(|word| line.contains(*word))).map(str::to_owned).collect()
}

#[test]
fn code_contains_no_words_that_are_forbidden_there() {
    assert_rule(&["rs"], forbidden_words);
    for Forbidden { below, except, words } in FORBIDDEN {
        for word in words {
            let code = format!("let it = {word}");
            assert_eq!(forbidden_words(&format!("{below}/new.rs"), &code), [&*code]);
            assert_eq!(forbidden_words(&format!("{below}/new.rs"), &format!("// {code}")), [""; 0]);
            assert_eq!(forbidden_words(except, &code), [""; 0]);
        }
    }
}

/// Each crate, with the workspace crates that it may depend on. `None` allows any dependency.
const LAYERS: &[(&str, Option<&[&str]>)] = &[
    ("statedb", Some(&[])),
    ("tests/models", Some(&[])),
    ("tests/runner", Some(&["shim-protocol"])),
    ("tests/runner/macros", Some(&[])),
    ("samba/shim-protocol", Some(&[])),
    // The shim runs inside smbd, so its dependencies are kept to a minimum.
    ("samba/shim-core", Some(&["shim-protocol"])),
    ("samba/shim", Some(&["shim-core", "shim-protocol"])),
    ("node/program", Some(&[])),
    ("samba/records", Some(&["program", "shim-protocol", "statedb"])),
    ("proto", Some(&["statedb"])),
    ("tests/fuzz", Some(&["shim-protocol", "proto", "samba", "statedb"])),
    ("samba/clusterd", Some(&["shim-protocol", "proto", "samba", "statedb"])),
    ("node/support", Some(&["program", "shim-protocol", "statedb"])),
    ("node/health", Some(&["proto", "statedb", "support"])),
    ("node/remediation", Some(&["health", "statedb"])),
    ("node/pki", Some(&["health", "proto", "support"])),
    // The cluster crate knows nothing of Samba.
    ("node/cluster", Some(&["health", "pki", "proto", "statedb", "support"])),
    ("node/steering", None),
    ("node/smb-service", None),
    ("node/storage", None),
    ("node/daemon", None),
    ("node/cli", None),
    ("tests/harness", None),
    // The demo compiles only what it runs.
    (
        "tests/demo",
        Some(&["cluster", "daemon", "harness", "holdfast", "proto", "runner", "samba", "statedb"]),
    ),
    ("tests/programs", None),
    ("tests/acceptance", None),
];

/// The names of a crate's dependencies.
fn dependencies(manifest: &str) -> BTreeSet<String> {
    let manifest: toml::Table = manifest.parse().expect("cargo has read it");
    let dependencies = manifest.get("dependencies").and_then(toml::Value::as_table);
    dependencies.into_iter().flat_map(toml::Table::keys).cloned().collect()
}

/// Returns the workspace crates that `manifest` depends on, but that are not in `allowed`.
fn wrong_layers(manifest: &str, allowed: &[&str]) -> Vec<String> {
    let workspace: toml::Table = fs::read_to_string(root().join("Cargo.toml")).unwrap().parse().unwrap();
    let is_member = |name| workspace["workspace"]["dependencies"].get(name).and_then(|it| it.get("path"));
    let is_wrong = |name: &String| is_member(name.clone()).is_some() && !allowed.contains(&&**name);
    dependencies(manifest).into_iter().filter(is_wrong).collect()
}

#[test]
fn crates_depend_on_each_other_in_one_direction() {
    let manifest = |path: &str| fs::read_to_string(root().join(path).join("Cargo.toml")).unwrap();
    for (path, allowed) in LAYERS {
        let wrong = allowed.map(|allowed| wrong_layers(&manifest(path), allowed)).unwrap_or_default();
        assert_eq!(wrong, [""; 0], "{path}");
    }
    let manifests = files(&["toml"]);
    let members = manifests.keys().filter_map(|path| path.strip_suffix("/Cargo.toml"));
    assert_eq!(BTreeSet::from_iter(members), LAYERS.iter().map(|(path, _)| *path).collect());
    assert_eq!(
        dependencies(&manifest("samba/shim")),
        ["libc", "shim-core", "shim-protocol"].map(str::to_owned).into()
    );
    assert_eq!(wrong_layers("[dependencies]\ndaemon.workspace = true", &["proto"]), ["daemon"]);
}

/// Returns a complaint for each reason why cargo would silently skip tests in this file. One reason is that
/// the folder's `main.rs` does not declare the file as a module. The other is that the file has a doc test,
/// but its crate sets `doctest = false`.
fn tests_that_never_run(path: &str, text: &str) -> Vec<String> {
    let read = |path: &Path| fs::read_to_string(root().join(path)).ok();
    let module = Path::new(path.strip_suffix("/mod.rs").unwrap_or(path));
    let name = module.file_stem().expect("it has one").display().to_string();
    let main = read(&module.with_file_name("main.rs")).filter(|_| !path.contains("/src/") && name != "main");
    if main.is_some_and(|main| !main.contains(&format!("mod {name};"))) {
        return vec!["is missing in main.rs".to_owned()];
    }
    let manifest =
        path.split_once("/src/").and_then(|(member, _)| read(&Path::new(member).join("Cargo.toml")));
    let skips_doc_tests = manifest.is_some_and(|manifest| manifest.contains("doctest = false"));
    let fences = text.lines().filter(|line| skips_doc_tests && is_comment(line) && line.contains(" ```"));
    fences.step_by(2).filter(|opening| !opening.ends_with("```text")).map(str::to_owned).collect()
}

#[test]
fn every_test_is_part_of_a_test_program() {
    assert_rule(&["rs"], tests_that_never_run);
    assert_eq!(tests_that_never_run("tests/acceptance/tests/new.rs", ""), ["is missing in main.rs"]);
    assert_eq!(
        tests_that_never_run(
            "node/cli/src/new.rs",
            "/// ```
/// f();
/// ```"
        ),
        ["/// ```"]
    );
}

/// Returns each linked crate with its enabled features. `kinds` selects the dependencies to follow, as in
/// `cargo tree --edges`.
fn linked_crates(kinds: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--workspace", "--prefix=none", "--format={p} {f}"]).current_dir(root());
    let output = cargo.arg(format!("--edges={kinds},no-proc-macro")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| line.replace(" (*)", "")).collect()
}

/// Dev-dependencies must not enable additional features of a crate. Otherwise cargo would have to build that
/// crate a second time for the tests. If this test fails, also enable the feature at the end of
/// `[dependencies]` in `tests/harness/Cargo.toml`.
#[test]
fn the_tests_reuse_the_build_of_the_demo() {
    let (of_demo, of_tests) = (linked_crates("normal"), linked_crates("normal,dev"));
    assert!(of_demo.iter().any(|line| line.starts_with("tokio v")), "{of_demo:?}");
    assert_eq!(Vec::from_iter(of_demo.difference(&of_tests)), [""; 0], "dev-dependencies add features");
}

const COLUMNS: usize = 110;

/// Returns the lines that are too wide. Rust code is left to rustfmt, which keeps long messages on one line
/// so that they can be searched for.
fn wide_lines(path: &str, text: &str) -> Vec<String> {
    let may_be_wide = |line: &str| {
        let is_table = path.ends_with(".md") && line.starts_with('|');
        let is_code = path.ends_with(".rs") && !is_comment(line);
        // `results.md` is exempt, because `tests/evidence` copies program output into it.
        is_table || is_code || path.ends_with("results.md") || line.contains("://")
    };
    let is_wide = |line: &&str| line.chars().count() > COLUMNS && !may_be_wide(line);
    text.lines().filter(is_wide).map(str::to_owned).collect()
}

#[test]
fn lines_have_at_most_110_columns() {
    assert_rule(&["rs", "proto", "toml", "md"], wide_lines);
    let wide = format!("// {}", "word ".repeat(22));
    for path in ["a.rs", "a.proto", "a.toml", "a.md"] {
        assert_eq!(wide_lines(path, &wide), [&*wide]);
    }
}

/// Words that are banned from names and comments, where they were once used as metaphors.
const METAPHORS: [&str; 10] =
    ["bereave", "buried", "doomed", "ghost", "haunt", "knock", "let_go", "lookout", "stand-in", "whoever"];

fn metaphors(_: &str, text: &str) -> Vec<String> {
    let text = text.lines().filter(|line| {
        let line = line.to_lowercase();
        METAPHORS.iter().any(|word| line.contains(word))
    });
    text.map(str::to_owned).collect()
}

#[test]
fn names_and_texts_are_without_the_old_metaphors() {
    assert_rule(&["rs", "proto", "toml", "md"], metaphors);
    assert_eq!(metaphors("", "fn lay_ghosts()"), ["fn lay_ghosts()"]);
}

/// The parts of a Markdown document that the rules check.
#[derive(Debug, Default)]
struct Document {
    links: Vec<String>,
    /// The anchors of the document's headings, as they appear in links.
    headings: BTreeSet<String>,
    /// Inline code, and lines of code blocks.
    code: Vec<String>,
}

impl Document {
    fn parse(text: &str) -> Self {
        let mut document = Self::default();
        let (mut heading, mut is_code_block) = (None, false);
        for event in Parser::new_ext(text, Options::ENABLE_TABLES) {
            match event {
                Event::Start(Tag::Link { dest_url, .. }) => document.links.push(dest_url.into_string()),
                Event::Start(Tag::Heading { .. }) => heading = Some(String::new()),
                Event::End(TagEnd::Heading(_)) => document.headings.extend(heading.take()),
                Event::Start(Tag::CodeBlock(kind)) => {
                    is_code_block = !matches!(kind, CodeBlockKind::Fenced(language) if &*language == "text");
                }
                Event::End(TagEnd::CodeBlock) => is_code_block = false,
                Event::Text(text) if is_code_block => {
                    // A command may continue on the next line.
                    let lines = text.replace("\\\n", " ");
                    document.code.extend(lines.lines().map(|line| line.trim().to_owned()));
                }
                Event::Text(text) | Event::Code(text) if heading.is_some() => {
                    let is_kept = |char: &char| char.is_alphanumeric() || " -_".contains(*char);
                    let fragment = text.to_lowercase().chars().filter(is_kept).collect::<String>();
                    heading.as_mut().expect("it is there").push_str(&fragment.replace(' ', "-"));
                }
                Event::Code(code) => document.code.push(code.into_string()),
                _ => {}
            }
        }
        document
    }
}

/// Returns the links in a document that point to a missing file or heading.
fn broken_links(path: &str, text: &str) -> Vec<String> {
    let directory = root().join(path).parent().expect("it is a file").to_owned();
    let is_broken = |link: &String| {
        let (file, heading) =
            link.split_once('#').map_or((&**link, None), |(file, heading)| (file, Some(heading)));
        let target = if file.is_empty() { root().join(path) } else { directory.join(file) };
        let has_heading = |heading| match fs::read_to_string(&target) {
            _ if file.is_empty() => Document::parse(text).headings.contains(heading),
            Ok(text) => Document::parse(&text).headings.contains(heading),
            Err(_) => false,
        };
        !(file.is_empty() || target.exists()) || heading.is_some_and(|heading| !has_heading(heading))
    };
    let links = Document::parse(text).links;
    links.into_iter().filter(|link| !link.contains("://")).filter(is_broken).collect()
}

#[test]
fn links_of_documents_lead_somewhere() {
    assert_rule(&["md"], broken_links);
    let text = "# One, two\n[a](#one-two) [b](#three) [c](README.md) [d](no.md) [e](README.md#no)";
    assert_eq!(broken_links("new.md", text), ["#three", "no.md", "README.md#no"]);
}

/// Returns the pages below `docs` that are missing from `summary`, the table of contents. mdBook would
/// silently leave these pages out.
fn unlisted_pages(summary: &str) -> Vec<String> {
    let listed = Document::parse(summary).links;
    let paths = files(&["md"]).into_keys().chain(EXCEPTIONS.map(str::to_owned));
    let pages = paths.filter_map(|path| path.strip_prefix("docs/").map(str::to_owned));
    pages.filter(|page| page != "SUMMARY.md" && !listed.contains(page)).collect()
}

#[test]
fn the_table_of_contents_lists_every_page_of_the_manual() {
    let summary = fs::read_to_string(root().join("docs/SUMMARY.md")).unwrap();
    assert_eq!(unlisted_pages(&summary), [""; 0], "add these pages to docs/SUMMARY.md");
    assert_eq!(unlisted_pages(&summary.replace("(tutorial.md)", "")), ["tutorial.md"]);
}

/// Returns a command that runs the project's program `name`, or `None` if there is no such program.
fn program(name: &str) -> Option<Command> {
    if !["bench", "chaos", "conformance", "demo", "holdfast"].contains(&name) {
        return None;
    }
    let mut command = Command::new(env!("CARGO_BIN_EXE_all-programs"));
    command.arg0(name);
    if name == "holdfast" {
        command.env(RUN_AS, RUN_AS_HOLDFAST);
    }
    Some(command)
}

/// Checks arguments against a program's `--help`, and describes the problem if there is one.
fn wrong_arguments(name: &str, arguments: &[&str]) -> Option<String> {
    let Some(mut help) = program(name) else { return Some(format!("there is no program {name}")) };
    let is_verb = |word: &&&str| word.chars().all(|char| char.is_ascii_lowercase());
    help.args(arguments.iter().take_while(is_verb)).arg("--help");
    let help = help.output().expect("it was built");
    if !help.status.success() {
        return Some(format!("{name} {}: {}", arguments.join(" "), String::from_utf8_lossy(&help.stderr)));
    }
    let help = String::from_utf8_lossy(&help.stdout).into_owned();
    let known: BTreeSet<_> = help.split(|char: char| char != '-' && !char.is_ascii_alphanumeric()).collect();
    let unknown = arguments.iter().find(|word| word.starts_with("--") && !known.contains(**word));
    unknown.map(|option| format!("{name} has no {option}"))
}

/// Checks a command from a document. Returns a complaint if its program, subcommand, option, target or test
/// does not exist.
fn wrong_command(command: &str) -> Option<String> {
    let words: Vec<_> = command.split_whitespace().skip_while(|word| word.contains('=')).collect();
    let after = |option: &str| words.iter().position(|word| *word == option).map(|at| words[at + 1]);
    let rest = |from: usize| words.get(from..).unwrap_or_default();
    match words[..] {
        ["make", target, ..] => {
            let makefile = fs::read_to_string(root().join("Makefile")).unwrap();
            let is_there = makefile.lines().any(|line| line.starts_with(&format!("{target}:")));
            (!is_there).then(|| format!("there is no target {target}"))
        }
        ["cargo", "run", ..] if after("--bin").is_some() => {
            let arguments = words.iter().position(|word| *word == "--").map_or(words.len(), |at| at + 1);
            wrong_arguments(after("--bin")?, rest(arguments))
        }
        ["cargo", "run" | "test", ..] => {
            let kinds = [("--example", "examples"), ("--test", "tests")];
            let (name, folder) = kinds.iter().find_map(|(option, folder)| Some((after(option)?, folder)))?;
            let members = Vec::from_iter(LAYERS.iter().map(|(member, _)| root().join(member)));
            let is_there = |member: &PathBuf| {
                let target = member.join(folder).join(name);
                let manifest = fs::read_to_string(member.join("Cargo.toml")).unwrap();
                let is_declared = manifest.contains(&format!("[[test]]\nname = \"{name}\""));
                let is_found = target.join("main.rs").exists() || target.with_extension("rs").exists();
                is_declared || (is_found && !(*folder == "tests" && manifest.contains("autotests = false")))
            };
            (!members.iter().any(is_there)).then(|| format!("there is no {folder}/{name}"))
        }
        ["holdfast" | "chaos" | "bench" | "conformance", _, ..] => wrong_arguments(words[0], rest(1)),
        _ => None,
    }
}

#[test]
fn commands_of_documents_exist() {
    assert_rule(&["md"], |_, text| {
        let code = Document::parse(text).code;
        // Cut off any description that follows the command after two spaces.
        let commands = code.iter().filter_map(|code| code.split("  ").next());
        commands.filter_map(wrong_command).collect()
    });
    for wrong in [
        "make coffee",
        "cargo run --release --bin coffee",
        "cargo run --release --bin chaos -- --coffee 3",
        "X=1 cargo test --test coffee",
        "cargo test --test command_line",
        "holdfast coffee",
        "holdfast doctor --coffee",
    ] {
        assert!(wrong_command(wrong).is_some(), "{wrong}");
    }
}

/// Finds the repository paths that `text` mentions in code formatting, and returns those that do not exist.
/// `path` is the file that contains `text`. A mentioned path may be relative to any directory above that
/// file, and a Rust file may be mentioned by its name alone.
fn missing_files(path: &str, text: &str, names: &BTreeSet<String>) -> Vec<String> {
    let text_path = root().join(path);
    let is_there = |code: &String| {
        let directories = text_path.ancestors().skip(1).take_while(|directory| directory.starts_with(root()));
        directories.into_iter().any(|directory| directory.join(code).exists())
    };
    let is_missing = |code: &String| {
        let is_path = code.chars().all(|char| char.is_alphanumeric() || "_-./".contains(char));
        match code.split_once('/') {
            _ if !is_path => false,
            // The contents of the build directory depend on what has been built on this machine.
            Some(("target", _)) => false,
            Some((first, _)) if !first.is_empty() && root().join(first).is_dir() => !is_there(code),
            Some(_) => false,
            None => code.ends_with(".rs") && !names.contains(code),
        }
    };
    Document::parse(text).code.into_iter().filter(is_missing).collect()
}

#[test]
fn files_that_documents_and_comments_name_exist() {
    let file_name = |path: String| path.rsplit('/').next().map(str::to_owned);
    let names: BTreeSet<_> = files(&["rs"]).into_keys().filter_map(file_name).collect();
    assert_rule(&["md"], |path, text| missing_files(path, text, &names));
    assert_rule(&["rs", "proto"], |path, text| {
        let comments = text.lines().filter(|line| is_comment(line));
        let comments: Vec<_> =
            comments.map(|line| line.trim_start().trim_start_matches(['/', '!'])).collect();
        missing_files(path, &comments.join("\n"), &names)
    });
    let text = "`tests/no.rs`, `no.rs`, `tests/acceptance/tests/tidy.rs`, `tidy.rs`, `no/such/directory`, `target/no`";
    let names = BTreeSet::from(["tidy.rs".to_owned()]);
    assert_eq!(missing_files("new.md", text, &names), ["tests/no.rs", "no.rs"]);
}

/// Returns the Prometheus alerts that have no entry in the runbook, or do not refer to their entry.
fn alerts_without_entry(rules: &str, runbook: &str) -> Vec<String> {
    let entries = Document::parse(runbook).headings;
    let alerts = rules.split("- alert: ").skip(1).filter_map(|rule| Some((rule.lines().next()?, rule)));
    let has_entry = |alert: &str, rule: &str| {
        let entry = alert.to_lowercase();
        entries.contains(&entry) && rule.contains(&format!("runbook: docs/operating/runbook.md#{entry}\n"))
    };
    alerts.filter(|(alert, rule)| !has_entry(alert, rule)).map(|(alert, _)| alert.to_owned()).collect()
}

/// Returns the metrics that a Prometheus or Grafana file uses, but that no node exports. `source` is the code
/// that registers the metrics.
fn unknown_metrics(text: &str, source: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_unknown = |name: &&str| {
        // Strip the suffixes that are added to the names of histograms and counters.
        let metric =
            ["_bucket", "_count", "_sum", "_total"].iter().find_map(|series| name.strip_suffix(series));
        !source.contains(&format!("\"{}\"", metric.unwrap_or(name).trim_start_matches("holdfast_")))
    };
    words.filter(|word| word.starts_with("holdfast_")).filter(is_unknown).map(str::to_owned).collect()
}

#[test]
fn alerts_and_dashboards_fit_the_metrics_and_the_runbook() {
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let sources = files(&["rs"]).into_values().filter(|text| text.contains("registry.register("));
    let source: String = sources.collect();
    let rules = read("deploy/monitoring/prometheus-alerts.yml");
    assert!(rules.contains("- alert: "));
    assert_eq!(alerts_without_entry(&rules, &read("docs/operating/runbook.md")), [""; 0]);
    for text in [rules, read("deploy/monitoring/grafana-dashboard.json")] {
        assert!(text.contains("holdfast_has_quorum"));
        assert_eq!(unknown_metrics(&text, &source), BTreeSet::new());
    }
    let rules = "- alert: One\n  runbook: docs/operating/runbook.md#one\n- alert: Two\n  runbook: docs/operating/runbook.md#two\n";
    assert_eq!(alerts_without_entry(rules, "## One"), ["Two"]);
    let unknown = unknown_metrics("max(holdfast_a) > holdfast_b_sum + holdfast_a_b", "\"a\"");
    assert_eq!(unknown.into_iter().collect::<Vec<_>>(), ["holdfast_a_b", "holdfast_b_sum"]);
}

/// Checks a patch file that plants a deliberate bug. Returns a description of the problem if the file is
/// outdated. The first line of a patch file says what the bug breaks. The second line is a test command that
/// must fail once the patch is applied, and the third is the message of that failure. The rest is the diff.
fn wrong_patch(patch: &str) -> Option<String> {
    let [_, command, message, ..] = patch.lines().collect::<Vec<_>>()[..] else {
        return Some("is empty".to_owned());
    };
    if let Some(wrong) = wrong_command(command) {
        return Some(wrong);
    }
    if message.strip_prefix("Fails with: ").is_none_or(str::is_empty) {
        return Some("has no message".to_owned());
    }
    let mut git = Command::new("git");
    git.args(["apply", "--check", "-"]).current_dir(root()).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut git = git.spawn().expect("git is installed");
    git.stdin.take().expect("it is piped").write_all(patch.as_bytes()).expect("git reads it");
    let git = git.wait_with_output().expect("it ends");
    let error = String::from_utf8_lossy(&git.stderr);
    (!git.status.success()).then(|| format!("does not fit the sources any more: {error}"))
}

/// `row` is a row of the table of promises in `docs/internals/evidence.md`. Returns true if the row names at
/// least one file of acceptance tests, but no test in those files runs in CI.
fn is_left_out_of_the_ci(row: &str, sources: &BTreeMap<String, String>) -> bool {
    let names = Document::parse(row).code;
    let is_named = |path: &str| names.iter().any(|name| format!("/{path}").ends_with(&format!("/{name}")));
    let is_acceptance =
        |path: &str| path.starts_with("tests/acceptance/tests/") && !path.contains("/production/");
    let named: Vec<_> = sources.iter().filter(|(path, _)| is_acceptance(path) && is_named(path)).collect();
    let is_in_ci = |line: &str| matches!(line, "#[test]" | "#[test(Samba)]") || line.contains("Ci");
    let has_one = |text: &str| text.lines().any(|line| line.starts_with("#[test") && is_in_ci(line));
    !named.is_empty() && !named.iter().any(|(_, text)| has_one(text))
}

#[test]
fn the_gate_has_a_test_of_each_promise() {
    let (sources, evidence) = (files(&["rs"]), &files(&["md"])["docs/internals/evidence.md"]);
    let rows = evidence.lines().skip_while(|line| *line != "| promise | tests |");
    let rows: Vec<_> = rows.take_while(|line| !line.is_empty()).collect();
    assert!(rows.len() > 20, "the table of promises has moved");
    assert_eq!(Vec::from_iter(rows.into_iter().filter(|row| is_left_out_of_the_ci(row, &sources))), [""; 0]);
    assert!(is_left_out_of_the_ci("| A promise. | `fence_agents.rs` |", &sources));
}

#[test(Git)]
fn planted_bugs_fit_the_sources() {
    assert_rule(&["patch"], |_, patch| wrong_patch(patch).into_iter().collect());
    let patch = "It breaks.\ncargo test --test tidy\nFails with: x\n\
                 --- a/Makefile\n+++ b/Makefile\n@@ -1,2 +1,1 @@\n-x\n y\n";
    assert!(wrong_patch(patch).is_some_and(|why| why.contains("does not fit")));
    assert!(wrong_patch(&patch.replace("Fails with: x\n", "")).is_some_and(|why| why.contains("no message")));
    assert!(wrong_patch(&patch.replace("tidy", "coffee")).is_some_and(|why| why.contains("coffee")));
}
