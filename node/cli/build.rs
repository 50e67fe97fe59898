//! Collects the literal text of Holdfast's messages from the source code. `holdfast report` uses these
//! phrases as its allow-list, so nobody has to update that list by hand when adding a message.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::{env, fs};

use proc_macro2::{TokenStream, TokenTree};
use syn::Lit;
use walkdir::{DirEntry, WalkDir};

/// The source files and directories whose messages can appear in a log or in the status output.
const SOURCES: [&str; 7] = [
    "../../node",
    "../../proto/src",
    "../../samba/clusterd/src",
    "../../samba/shim-protocol/src",
    "../../samba/shim/src/abi/syslog.rs",
    "../../samba/records/src",
    "../../statedb/src",
];

fn main() -> Result<(), Box<dyn Error>> {
    let mut phrases = BTreeSet::new();
    for file in SOURCES.iter().flat_map(|root| WalkDir::new(root).into_iter().filter_entry(is_of_product)) {
        let path = file?.into_path();
        if path.extension().is_none_or(|extension| extension != "rs") {
            continue;
        }
        // Watching only the existing files is enough, because adding a source file also changes the file that
        // declares its module.
        println!("cargo::rerun-if-changed={}", path.display());
        // Panic messages include the path of the source file, so add the path to the allowed phrases.
        phrases.insert(path.strip_prefix("../..")?.display().to_string());
        let text = fs::read_to_string(&path)?;
        let code = text.split("\nmod tests {").next().unwrap_or_default();
        // If the file does not parse, skip it and leave it to the compiler to report the syntax error.
        collect(code.parse().unwrap_or_default(), &mut phrases);
    }
    fs::write(Path::new(&env::var("OUT_DIR")?).join("phrases.txt"), Vec::from_iter(phrases).join("\n"))?;
    Ok(())
}

fn is_of_product(entry: &DirEntry) -> bool {
    let stem = entry.path().file_stem().unwrap_or_default();
    !["tests", "simulation", "fixtures", "target"].iter().any(|name| stem == *name)
}

fn collect(code: TokenStream, phrases: &mut BTreeSet<String>) {
    for (index, token) in code.into_iter().enumerate() {
        match token {
            TokenTree::Ident(name) if index == 0 && name == "doc" => return,
            TokenTree::Group(group) => collect(group.stream(), phrases),
            TokenTree::Literal(literal) => match Lit::new(literal) {
                Lit::Str(text) => phrases.extend(fixed_parts(&text.value())),
                Lit::CStr(text) => phrases.extend(fixed_parts(&text.value().to_string_lossy())),
                _ => {}
            },
            TokenTree::Ident(_) | TokenTree::Punct(_) => {}
        }
    }
}

/// Returns the pieces of literal text between the placeholders of a format string. Pieces that are a single
/// word are omitted. If such a word were on the allow-list of `holdfast report`, a name that happens to be
/// the same word could appear in a report.
fn fixed_parts(format: &str) -> impl Iterator<Item = String> {
    let parts = format.split('{').map(|part| part.rsplit('}').next().unwrap_or(part)).flat_map(str::lines);
    let parts = parts.map(|part| part.trim_matches(|character: char| !character.is_alphanumeric()));
    parts.filter(|part| part.contains(' ')).map(str::to_owned)
}
