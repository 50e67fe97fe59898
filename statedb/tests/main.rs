//! Tests of the replicated state through its public interface.

mod common;
mod model;
mod persistent_conflicts;
mod replay;
mod rows;
mod scripts;
mod settings;
