//! What most acceptance tests use: the cluster, its clients, and the [common steps](crate::common).

pub(crate) use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

pub(crate) use harness::{
    cluster::{Cluster, ClusterOptions, Disks, Release, node_id},
    preload::Preload,
    samba::{SHARE, SambaSite, SambaTools, Smbd, SmbdOptions},
    simulated_client::SimulatedClient,
    smb_client::{
        AccessMask, Break, Client, ClientSystem, CreateDisposition, CreateOptions, CreateRequest,
        Credentials, FileAttributes, Lease, LeaseState, LockElement, NtStatus, Opened, OplockLevel, Session,
        ShareAccess, SmbError, Tree,
    },
    smb_server::{SmbServer, SmbServerError},
    storage::{Mounted, Storage},
    volume::FileSystem,
    workload::reclaim,
};
pub(crate) use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
pub(crate) use proto::pb::ops::v1::StatusResponse;
pub(crate) use runner::wait;
pub(crate) use tokio::time::timeout;

pub(crate) use crate::{PROGRAM, common::*, samba};
