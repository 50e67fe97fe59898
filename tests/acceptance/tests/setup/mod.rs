//! `holdfast init` and `holdfast join` as transactions: Samba serves as before, or nothing has changed.

mod restarts;
mod smb_conf;
mod tokens;
