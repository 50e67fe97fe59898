//! Clients that are at work when their server fails. They reconnect, reclaim their handles, replay the
//! request that got no response, and go on (MS-SMB2 3.2.7.1).
//!
//! | module | what |
//! |---|---|
//! | `job` | the requests of everyday work on Windows and macOS |
//! | `worker` | a client that carries out a job |
//! | [`sweep`] | a fault at every request of a job |
//! | [`random`] | deaths at random moments |

mod job;
pub mod random;
pub mod sweep;
mod worker;

pub use job::Job;
