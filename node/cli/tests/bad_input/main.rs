//! Runs the `holdfast` binary with invalid input. It must refuse and say what is wrong, where, and what to
//! do, or it must keep running and log the problem.
//!
//! Where Samba only has to exist, it is replaced by a script. [`samba`] and [`samba_check`] use the real
//! Samba.

#[macro_use]
extern crate runner;

mod addresses;
mod alone;
mod command_line;
mod configuration;
mod damage;
mod entry_point;
mod full_disk;
mod hostile_frames;
mod hostile_peers;
mod log;
mod old_release;
mod samba;
mod samba_check;
mod sidecar;
mod smb_server;
mod smbd;

fn main() -> std::process::ExitCode {
    runner::main()
}
