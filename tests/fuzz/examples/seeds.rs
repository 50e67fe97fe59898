//! `seeds DIRECTORY` writes the seeds of every fuzz target to `DIRECTORY/TARGET/`, and leaves the other files
//! in those directories alone.

use std::path::PathBuf;
use std::{env, fs, io};

use fuzz::TARGETS;

fn main() -> io::Result<()> {
    let directory = env::args_os().nth(1).ok_or_else(|| io::Error::other("usage: seeds DIRECTORY"))?;
    for target in TARGETS {
        let corpus = PathBuf::from(&directory).join(target.name);
        fs::create_dir_all(&corpus)?;
        for (name, input) in (target.seeds)() {
            fs::write(corpus.join(name), input)?;
        }
    }
    Ok(())
}
