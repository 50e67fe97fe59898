//! Runs the check of each fuzz target on that target's seeds, and on the inputs that have made it fail in the
//! past.

use std::fs;
use std::path::Path;

use fuzz::{TARGETS, check_bounded};

/// All targets share one test. [`check_bounded`] counts the memory of the whole process, so parallel tests
/// would disturb each other.
#[test]
fn seeds_and_inputs_that_once_failed_are_handled() {
    for target in TARGETS {
        let mut inputs = (target.seeds)();
        assert!(!inputs.is_empty(), "{} has no seeds", target.name);
        let regressions = Path::new(env!("CARGO_MANIFEST_DIR")).join("regressions").join(target.name);
        if regressions.exists() {
            let files = fs::read_dir(&regressions).unwrap().map(|file| file.unwrap().path());
            inputs.extend(files.map(|file| (file.display().to_string(), fs::read(file).unwrap())));
        }
        for (name, input) in inputs {
            eprintln!("{}: {name}", target.name);
            check_bounded(&input, target.check);
        }
    }
}
