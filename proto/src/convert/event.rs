//! Conversions of `Event`.

use statedb::{Event, EventKind, HookReport, Subject};

use super::field::*;
use crate::pb::events::v1 as pb;
use crate::pb::smb::v1 as smb;
use pb::event::Kind;

messages! {
    Event = pb::Event { sequence, to, kind, subject; at = at_ms } + {
        // `statedb::Event` has only cluster time. The operators' API fills in the wall-clock time later.
        encode(_) { unix_ms: 0 }
    }
    Subject = pb::Subject { share, path, durable_owner, client_address }
    HookReport = smb::HookReport { program, event, failure, output; node = node_id }
}
oneofs! {
    EventKind = Kind {
        value: HookEnded;
        one:
            NodeUp { owner } = NodeUp, NodeUnhealthy { owner } = NodeUnhealthy,
            NodeDrained { owner } = NodeDrained, NodeUndrained { owner } = NodeUndrained;
        message:
            Remediation = pb::Remediation { owner, step, reason }
            ShareMove = pb::ShareMove { share, job }
            Reclaimed = pb::Reclaimed { owner; open = durable_file_id }
            ReclaimRefused = pb::ReclaimRefused { owner, rejection; open = durable_file_id }
            OpenClosed = pb::OpenClosed { reason; open = durable_file_id }
            DeleteFile = pb::DeleteFile { file, share, path }
            NodeDown = pb::NodeDown { owner, disconnected, closed, left }
            ConflictRefused = pb::ConflictRefused { with, holder; open = durable_file_id }
            Contradiction = pb::Contradiction { with; open = durable_file_id }
    }
}
