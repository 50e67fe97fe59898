//! Holdfast is never worse than plain Samba.

mod budgets;
mod observing;
mod random_requests;
mod strangers;
mod tree_connects;
