//! Holdfast with the real programs that surround it in production. `make search` runs these tests.
//!
//! Most tests are `Manual`. Each declares its `Packages`, which `tests/production/install` installs. Servers
//! run on the machines of [`crate::booted`].

mod active_directory;
pub(crate) mod browser;
mod check_script;
mod cluster_managers;
mod id_mappings;
mod prometheus;
mod renewal;
mod ui;
mod ui_headline;
