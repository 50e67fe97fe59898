//! Tests of clients that are at work when their server fails.

mod delete_on_close;
mod every_request;
mod replays;
mod what_survives;
