//! Holdfast is never worse than plain Samba.

mod budgets;
mod random_requests;
mod refusals;
mod scripts;
mod strangers;
mod tree_connects;
