//! SMB servers that let the cluster decide about opens, over gRPC. They are simulated: there is no SMB on the
//! wire.

mod all_nodes_lost;
mod arbitration;
mod history;
mod monitoring;
