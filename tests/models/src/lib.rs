//! Models of Holdfast's protocols, for the model checker `stateright`.

#![cfg(test)]

#[path = "../../../samba/clusterd/src/protocol.rs"]
mod protocol;
mod raft;
mod records;
#[path = "../../../node/cluster/src/voters.rs"]
mod voters;
