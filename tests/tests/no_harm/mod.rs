//! Holdfast is never worse than plain Samba.

mod tree_connects;
