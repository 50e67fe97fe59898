//! Runs [`decide`](crate::decide) and the real replicated state against a model of machines with faults.
//!
//! The module `scripts` runs the golden test scripts, which demonstrate each rule. The module `seeds` injects
//! random faults. It checks each remediation step against the faults that really exist in the model, and not
//! against the results that the probes have reported.

mod scripts;
mod seeds;
mod world;
