//! Holdfast is never worse than plain Samba.

mod observing;
mod strangers;
mod tree_connects;
