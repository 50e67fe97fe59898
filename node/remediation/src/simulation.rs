//! Runs [`decide`](crate::decide) and the real replicated state against a model of machines with faults.
//!
//! `scripts` plays the golden scripts, which show each rule. `seeds` injects random faults, and judges each
//! step by what is true in the model, not by what the probes have reported.

mod scripts;
mod seeds;
mod world;
