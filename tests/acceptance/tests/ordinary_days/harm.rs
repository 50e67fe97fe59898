//! What counts as harm.

use harness::samba::DurabilityMode;

use super::events::{Event, Flag, Role};

/// Harm done to a node, or to a client that first connected to that node. Details are left out so that two
/// runs can be compared.
#[derive(Clone, Copy, PartialEq, derive_more::Display)]
#[display("{role}: {kind:?}")]
pub(super) struct Harm {
    pub(super) role: Role,
    pub(super) kind: HarmKind,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum HarmKind {
    Disconnect(DurabilityMode),
    LostDurableHandle(DurabilityMode),
    LostPlainHandle(DurabilityMode),
    LostWrite(DurabilityMode),
    NotServedAfterwards(DurabilityMode),
    LongWait,
    SmbdEnded,
    MountEnded,
    AddressLeft,
    Fenced,
    OtherProgramFailed,
    OtherProgramLostData,
}

impl Harm {
    /// Returns whether this harm is an acceptable side effect of `event`. Some events make a node unable to
    /// serve its clients (`Flag::FailsClients`). Holdfast then has to move these clients, which causes
    /// certain kinds of harm on that node.
    pub(super) fn is_allowed_by(self, event: &Event) -> bool {
        use HarmKind::{AddressLeft, Disconnect, Fenced, LostPlainHandle, MountEnded, SmbdEnded};

        // If another node took the address, the clients would be disconnected.
        if event.has(Flag::WithoutLease) {
            return self.kind == AddressLeft;
        }
        event.has(Flag::FailsClients)
            && event.roles().contains(&self.role)
            && !(event.has(Flag::RealStorage) && self.kind == MountEnded)
            && matches!(
                self.kind,
                Disconnect(_)
                    | LostPlainHandle(_)
                    | AddressLeft
                    | SmbdEnded
                    | MountEnded
                    | Fenced
                    | HarmKind::LostDurableHandle(DurabilityMode::Relaxed)
            )
    }
}
