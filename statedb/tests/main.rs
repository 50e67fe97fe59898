//! Tests of the replicated state through its public interface.

mod common;
mod replay;
mod scripts;
mod settings;
