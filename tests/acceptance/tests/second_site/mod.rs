//! `holdfast shares move`: to a node on the same storage, and to a remote node with a delayed copy.

mod faults;
mod guide;
mod one_site;
mod sites;
