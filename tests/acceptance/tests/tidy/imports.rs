//! Checks the direction of imports. Sibling modules must not import each other in a cycle, and a layer may
//! use only the layers below it.
//!
//! A module may import from its ancestors. However, if an ancestor only re-exports a name, importing that
//! name counts as an import from the module that defines it. Code under `#[cfg(test)]` is exempt.

use std::collections::{BTreeMap, BTreeSet};

use crate::{LAYERS as CRATES, files, is_comment};

/// The crates whose top-level modules form layers. Each entry has the path of a crate, and its modules from
/// the highest layer to the lowest.
const LAYERS: [(&str, &[&str]); 2] = [
    (
        "node/smb-service",
        &[
            "service",
            "checks",
            "lifecycle",
            "opens",
            "process",
            "installation",
            "context",
            "clusterd_link",
            "hooks",
            "lease_page",
            "key_filter",
            "reporting",
            "config",
            "history",
        ],
    ),
    ("samba/shim", &["records", "module", "connection", "self_fence", "abi"]),
];

/// A path from the root of a crate.
type Name = Vec<String>;

/// Pairs of sibling modules, such as `a::b` and `a::c`. The first one uses the second.
type Imports = BTreeSet<(String, String)>;

/// Returns a file's code without its comments and test items, and the names of the test modules that it
/// declares.
fn without_tests(text: &str) -> (String, Vec<&str>) {
    let (mut code, mut test_modules) = (String::new(), Vec::new());
    let mut lines = text.lines().filter(|line| !is_comment(line));
    while let Some(line) = lines.next() {
        let Some(indent) = line.strip_suffix("#[cfg(test)]") else {
            code = code + line + "\n";
            continue;
        };
        // Skip to the end of the test item. In formatted code, its last line has the same indentation as its
        // first.
        let is_outermost = |line: &str| line.strip_prefix(indent).is_some_and(|rest| !rest.starts_with(' '));
        let end = lines.find(|line| is_outermost(line) && line.ends_with([';', '}', ',']));
        test_modules.extend(end.and_then(|end| end.split_once("mod ")?.1.strip_suffix(';')));
    }
    (code, test_modules)
}

/// Expands the path or `use` tree at the start of `text`. For example, `a::{b, c::d}` yields `a::b` and
/// `a::c::d`.
fn expand(text: &str) -> Vec<Name> {
    let segments =
        |path: &str| Name::from_iter(path.split("::").filter(|it| !it.is_empty()).map(str::to_owned));
    let (path, rest) = text.split_at(text.find(|c: char| !is_word(c) && c != ':').unwrap_or(text.len()));
    let Some(list) = rest.strip_prefix('{') else { return vec![segments(path)] };
    let (mut depth, mut items) = (0, vec![list]);
    for (at, char) in list.char_indices() {
        match char {
            '}' if depth == 0 => break,
            ',' if depth == 0 => items.push(&list[at + 1..]),
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
    }
    let leaves = items.into_iter().flat_map(|item| expand(item.trim_start()));
    leaves.filter(|leaf| !leaf.is_empty()).map(|leaf| [segments(path), leaf].concat()).collect()
}

fn is_word(char: char) -> bool {
    char.is_alphanumeric() || char == '_'
}

/// Converts a path that is written in `module` to a path from the crate's root.
fn resolve(module: &Name, path: Name) -> Name {
    let mut name = module.clone();
    for segment in path {
        match &*segment {
            "crate" => name.clear(),
            "super" => drop(name.pop()),
            "self" => {}
            _ => name.push(segment),
        }
    }
    name
}

/// Returns the code of each module of a library, without its tests. `sources` yields each file's path
/// relative to `src`, and its text.
fn modules<'a>(sources: impl IntoIterator<Item = (&'a str, &'a str)>) -> BTreeMap<Name, String> {
    let (mut modules, mut exempt) = (BTreeMap::new(), vec![vec!["bin".to_owned()], vec!["main".to_owned()]]);
    for (path, text) in sources {
        let segments = path.trim_end_matches(".rs").split('/').filter(|it| !["mod", "lib"].contains(it));
        let module: Name = segments.map(str::to_owned).collect();
        let (code, test_modules) = without_tests(text);
        exempt.extend(test_modules.into_iter().map(|name| resolve(&module, vec![name.to_owned()])));
        modules.insert(module, code);
    }
    modules.retain(|module, _| !exempt.iter().any(|exempt| module.starts_with(exempt)));
    modules
}

fn imports(modules: &BTreeMap<Name, String>) -> Imports {
    let mut exports = BTreeMap::new();
    for (module, code) in modules {
        let is_public = |at: usize| code[..at].rsplit('\n').next().is_some_and(|it| it.starts_with("pub"));
        for (at, keyword) in code.match_indices(" use ").filter(|(at, _)| is_public(*at)) {
            for path in expand(&code[at + keyword.len()..]) {
                let exported = resolve(module, Name::from_iter(path.last().cloned()));
                exports.insert(exported, resolve(module, path));
            }
        }
    }
    exports.retain(|exported, _| !modules.contains_key(exported));

    let mut imports = Imports::new();
    for (module, code) in modules {
        let starts = code.match_indices("crate::").chain(code.match_indices("super::")).map(|(at, _)| at);
        let is_start =
            |at: &usize| !code[..*at].ends_with(|c| is_word(c) || c == ':') && !code[..*at].ends_with("(in ");
        for path in starts.filter(is_start).flat_map(|at| expand(&code[at..])) {
            let reexports =
                std::iter::successors(Some(resolve(module, path)), |name| exports.get(name).cloned());
            let used = reexports.take(modules.len()).last().expect("it has a first element");
            let shared = module.iter().zip(&used).take_while(|(own, other)| own == other).count();
            if let (Some(user), Some(used)) = (module.get(..=shared), used.get(..=shared))
                && modules.contains_key(used)
            {
                imports.insert((user.join("::"), used.join("::")));
            }
        }
    }
    imports
}

/// The imports that are part of a cycle, or lead to a higher layer.
fn wrong_imports(imports: &Imports, layers: &[&str]) -> Vec<String> {
    let reaches = |from: &String, to: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(module) = next.pop() {
            let used = imports.iter().filter(|(user, _)| user == module).map(|(_, used)| used);
            next.extend(used.filter(|used| seen.insert(*used)));
        }
        seen.contains(to)
    };
    let layer = |module: &str| layers.iter().position(|layer| *layer == module);
    let wrong = |(user, used): &(String, String)| {
        if layer(user).zip(layer(used)).is_some_and(|(own, other)| other < own) {
            return Some(format!("{user} uses the higher layer {used}"));
        }
        reaches(used, user).then(|| format!("{user} uses {used} in a cycle"))
    };
    imports.iter().filter_map(wrong).collect()
}

#[test]
fn modules_import_each_other_in_one_direction() {
    let (files, mut wrong) = (files(&["rs"]), Vec::new());
    for &(member, _) in CRATES {
        let src = format!("{member}/src/");
        let modules =
            modules(files.iter().filter_map(|(path, text)| Some((path.strip_prefix(&src)?, &**text))));
        let layers = LAYERS.iter().find(|(name, _)| *name == member).map_or(&[][..], |(_, layers)| layers);
        assert!(layers.iter().all(|layer| modules.contains_key(&vec![(*layer).to_owned()])), "{layers:?}");
        wrong
            .extend(wrong_imports(&imports(&modules), layers).iter().map(|what| format!("{member}: {what}")));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn cycles_and_imports_of_higher_layers_are_found() {
    let wrong = |b: &str, layers: &[&str]| {
        let sources =
            [("lib.rs", "pub use a::A;"), ("a.rs", ""), ("a/x.rs", "use crate::b::B;"), ("b.rs", b)];
        wrong_imports(&imports(&modules(sources)), layers)
    };
    for code in ["use crate::{\n    c::{d, e},\n    a::x,\n};", "fn f() { super::a::g() }", "use crate::A;"] {
        assert_eq!(wrong(code, &[]), ["a uses b in a cycle", "b uses a in a cycle"], "{code}");
    }
    for code in ["// crate::a", "use crate::Root;", "#[cfg(test)]\nmod tests {\n    use crate::a;\n}"] {
        assert_eq!(wrong(code, &["a", "b"]), [""; 0], "{code}");
    }
    assert_eq!(wrong("", &["b", "a"]), ["a uses the higher layer b"]);
}
