//! Conversions of `Command` and of the settings.

use statedb::{
    AddressList, ChangeSettings, Command, DatabaseChange, DatabaseCluster, DatabaseMember, FileExamined,
    Limits, LogId, Observation, ObservationKind, Origin, Remedy, SealedRow, Settings, SettingsChange,
    Silence, Staged, StorageChange, Timing, Transaction, VolumeChange, Votes,
};

use super::field::*;
use crate::pb::storage::v1 as pb;
use pb::change_settings::Change;
use pb::command::Command as PbCommand;

impl From<&LogId> for pb::LogId {
    fn from(log_id: &LogId) -> Self {
        Self { term: log_id.term, index: log_id.index }
    }
}

impl From<pb::LogId> for LogId {
    fn from(log_id: pb::LogId) -> Self {
        Self { term: log_id.term, index: log_id.index }
    }
}
message_fields!(LogId = pb::LogId);

oneofs! {
    Command = PbCommand {
        empty: ExpireOpens ComputeDigest Barrier Canary;
        value: ChangeSettings Observe ReportHook ChangeDatabases Remediate ChangeFenceTarget SetAddressList
            ChangePlacement;
        one:
            DoubtOpen { open } = DoubtOpen,
            CloseOpen { open } = CloseOpen, DrainNode { node } = DrainNode,
            UndrainNode { node } = UndrainNode, StopNode { node } = StopNode, StartNode { node } = StartNode;
        message:
            RegisterNode = pb::RegisterNode { instance, arbiter; node = node_id }
            NodeDown = pb::NodeDown { incarnation, silence; node = node_id }
            EndReservations = pb::EndReservations { ; opens = durable_file_ids }
            OrphanOpens = pb::OrphanOpens { ; opens = durable_file_ids }
            MoveAddress = pb::MoveAddress { address, from, to }
            FromSmbServer = pb::FromSmbServer { origin, request }
            ChangeStorage = pb::ChangeStorage { after, change; node = node_id }
            ChangeVolume = pb::ChangeVolume { after, change; node = node_id }
            ClientsWait = pb::ClientsWait { owner, wait }
            FilesExamined = pb::FilesExamined { files; node = node_id }
            MissExaminations = pb::MissExaminations { except; node = node_id }
    }
    StorageChange = pb::change_storage::Change {
        empty: Release RequestFence AbandonFence Forget;
        one:
            Attach { host } = Attach, BeginFence { by } = BeginFence, ConfirmFence { receipt } = ConfirmFence;
    }
    VolumeChange = pb::change_volume::Change {
        empty: Release Forget;
        one: Take { has_replica } = Take, Force { has_replica } = Force, CatchUp { since } = CatchUp;
        message: Replicate = pb::Replicate { here, elsewhere }
    }
    DatabaseChange = pb::database_change::Change {
        one: Initialize { member } = Initialize, Leave { node } = Leave;
        message:
            Join = pb::JoinDatabases { instance, view, key_id; node = node_id }
            Expel = pb::ExpelMember { by, view; node = node_id }
            Commit = pb::CommitTransaction { member, transaction }
            Stage = pb::StagePart { member, part, missing, is_first }
            ChangeKey = pb::ChangeKey { key_id, view }
    }
    ObservationKind = pb::observation::Kind {
        empty: Admitted;
        one:
            Placed { orphans } = Placed, NeverDurable { opens } = NeverDurable,
            Expendable { opens } = Expendable;
    }
    SettingsChange = Change {
        empty: Settle;
        value: Upgrade;
        message: Set = pb::SetSettings { timing, limits, remediation }
    }
}
oneof_messages! { Command = pb::Command { command } DatabaseChange = pb::DatabaseChange { change } }
messages! {
    FileExamined = pb::FileExamined { file, stamp, is_final }
    DatabaseCluster = pb::DatabaseCluster { view, revision, key_id, origin, members, staged }
    AddressList = pb::AddressList { revision, entries, tag }
    Staged = pb::Staged { writer, database, id, missing, growth }
    DatabaseMember = pb::DatabaseMember { instance, joined_at, is_expelled; node = node_id }
    Transaction = pb::Transaction { database, sequence, id, rows }
    SealedRow = pb::SealedRow { id, sealed, is_deleted }
    Remedy = pb::Remedy { after, owner, step, probe, reason, moves_clients, votes }
    Votes = pb::Votes { majority, working }
    Origin = pb::Origin { owner, sequence, first_outstanding }
    ChangeSettings = pb::ChangeSettings { after, change }
    Observation = pb::Observation { failover, kind; node = node_id }
    Silence = pb::Silence { ; lasted = lasted_ms, leader = leader_id, led_for = led_for_ms }
    Settings = pb::SettingsRecord {
        changed_at, timing, earlier, limits, version, remediation;
        leader_lease_min = leader_lease_min_ms
    }
    Timing = pb::Timing {
        ;
        heartbeat_interval = heartbeat_interval_ms,
        leader_lease = leader_lease_ms,
        disk_sync_max = disk_sync_max_ms,
        self_fence_after = self_fence_after_ms,
        clock_skew_max = clock_skew_max_ms,
        node_down_after = node_down_after_ms
    }
    Limits = pb::Limits {
        state_bytes_max, user_bytes_max, open_bytes_max, shares_max, outstanding_max, locks_max,
        opens_per_entry_max;
        durable_open_timeout_max = durable_open_timeout_max_ms
    }
}
