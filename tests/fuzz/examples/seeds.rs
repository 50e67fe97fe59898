//! Writes the seeds of every target to `corpus/`. Other files there, which are inputs that once failed, are
//! not changed.

use std::path::Path;
use std::{fs, io};

use holdfast_fuzz::TARGETS;

fn main() -> io::Result<()> {
    for target in TARGETS {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target.name);
        fs::create_dir_all(&corpus)?;
        for (name, input) in (target.seeds)() {
            fs::write(corpus.join(name), input)?;
        }
    }
    Ok(())
}
