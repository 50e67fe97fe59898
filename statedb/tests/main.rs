//! Tests of the replicated state through its public interface.

mod replay;
mod scripts;
mod settings;
