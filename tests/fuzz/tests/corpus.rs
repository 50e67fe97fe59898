//! Runs the checks of the fuzz targets with the stored inputs.

use std::fs;
use std::path::Path;

use holdfast_fuzz::{TARGETS, check_bounded};

/// One test, because [`check_bounded`] counts the memory of the whole process.
#[test]
fn stored_inputs_are_handled() {
    for target in TARGETS {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
        let inputs = fs::read_dir(&corpus).unwrap().map(|file| fs::read(file.unwrap().path()).unwrap());
        let checked = inputs.map(|input| check_bounded(&input, target.check)).count();
        assert!(checked > 0, "there is no input in {}", corpus.display());
    }
}
