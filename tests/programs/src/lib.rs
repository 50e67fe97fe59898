//! The programs `bench`, `chaos` and `conformance`, and what they share with the acceptance tests.

pub mod benchmark;
pub mod busy;
pub mod chaos;
pub mod cli;
pub mod conformance;
pub mod linux;
pub mod many_clients;
pub mod many_opens;
pub mod predictions;
pub mod proxy;
pub mod quantiles;
pub mod smbtorture;
