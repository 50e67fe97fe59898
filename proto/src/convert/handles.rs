//! Conversions of the requests of an SMB server, and of the responses.

use statedb::{Outcome, Request};

use super::field::*;
use crate::pb::handles::v1 as pb;

impl TryFrom<pb::AttachRequest> for Instance {
    type Error = WireError;

    fn try_from(attach: pb::AttachRequest) -> Result<Self, WireError> {
        Field::decode(attach.instance, ("AttachRequest", "instance"))
    }
}

impl TryFrom<pb::HandleRequest> for Request {
    type Error = WireError;

    fn try_from(received: pb::HandleRequest) -> Result<Self, WireError> {
        Field::decode(received.request, ("HandleRequest", "request"))
    }
}

/// Builds the response that tells an SMB server the outcome of its request. `now` is the current cluster time
/// on this node.
#[must_use]
pub fn final_response(outcome: &Outcome, now: Timestamp) -> pb::FinalResponse {
    let (ntstatus, reason) = match outcome {
        Outcome::Rejected(rejection) => (rejection.ntstatus(), rejection.to_string()),
        _ => (STATUS_SUCCESS, String::new()),
    };
    pb::FinalResponse { outcome: Some(outcome.into()), ntstatus, reason, now_ms: now.0 }
}

/// The NTSTATUS of every outcome except a rejection (MS-ERREF 2.3.1).
const STATUS_SUCCESS: u32 = 0;
