//! Tests of the replicated state through its public interface.

mod placements;
mod replay;
mod scripts;
mod settings;
