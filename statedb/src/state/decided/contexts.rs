//! Interprets the combination of durability contexts in a CREATE (MS-SMB2 3.3.5.9.6, .7, .10 and .12).
//!
//! Contradictory contexts are refused before any open is looked up, so the refusal reveals nothing about
//! existing opens. The SMB server has already removed contexts that the connection's dialect does not have.

use crate::state::{CreateContexts, DurableFileId, DurableReconnectV2, Rejection};

/// The open that a client reclaims.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reconnect {
    /// By `DHnC`, which contains only the id.
    V1(DurableFileId),
    /// By `DH2C`.
    V2(DurableReconnectV2),
}

impl CreateContexts {
    /// The open that the client reclaims; `None` if it requests a new open, durable or not. Refused if the
    /// contexts exclude each other.
    pub(crate) fn reconnect(&self) -> Result<Option<Reconnect>, Rejection> {
        let Self { durable_request, durable_reconnect, durable_request_v2, durable_reconnect_v2 } = *self;
        match (durable_request, durable_reconnect, durable_request_v2, durable_reconnect_v2) {
            (_, None, None, None) | (false, None, Some(_), None) => Ok(None),
            // Some clients also send DHnQ, which adds nothing to a reconnect.
            (_, Some(open), None, None) => Ok(Some(Reconnect::V1(open))),
            (false, None, None, Some(reconnect)) => Ok(Some(Reconnect::V2(reconnect))),
            _ => Err(Rejection::ContextsExcludeEachOther),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{CreateGuid, DurableRequestV2, Millis};

    const ID: DurableFileId = DurableFileId(7);
    const CREATE_GUID: CreateGuid = CreateGuid([7; 16]);

    /// All sixteen combinations.
    ///
    /// row 2.1.1: DHnQ beside DHnC is ignored.
    /// row 2.1.2: DHnQ excludes DH2Q and DH2C.
    /// row 2.1.3: DHnC excludes DH2Q and DH2C.
    /// row 2.1.4: DH2Q excludes the other three.
    /// row 2.1.5: DH2C excludes the other three.
    /// row 4.2.1: the same as 2.1.1.
    /// row 4.2.2: the same as 2.1.3.
    /// row 4.3.1: the same as 2.1.5.
    #[test]
    fn contexts_request_one_thing_or_exclude_each_other() {
        let request_v2 = DurableRequestV2 { timeout: Millis(0), persistent: false, create_guid: CREATE_GUID };
        let reconnect_v2 =
            DurableReconnectV2 { durable_file_id: ID, create_guid: CREATE_GUID, persistent: false };
        let new_open = Ok(None);
        let by_v1 = Ok(Some(Reconnect::V1(ID)));
        let by_v2 = Ok(Some(Reconnect::V2(reconnect_v2)));
        let refused = Err(Rejection::ContextsExcludeEachOther);
        for (dhnq, dhnc, dh2q, dh2c, expected) in [
            (false, false, false, false, &new_open),
            (true, false, false, false, &new_open),
            (false, true, false, false, &by_v1),
            (true, true, false, false, &by_v1),
            (false, false, true, false, &new_open),
            (true, false, true, false, &refused),
            (false, true, true, false, &refused),
            (true, true, true, false, &refused),
            (false, false, false, true, &by_v2),
            (true, false, false, true, &refused),
            (false, true, false, true, &refused),
            (true, true, false, true, &refused),
            (false, false, true, true, &refused),
            (true, false, true, true, &refused),
            (false, true, true, true, &refused),
            (true, true, true, true, &refused),
        ] {
            let contexts = CreateContexts {
                durable_request: dhnq,
                durable_reconnect: dhnc.then_some(ID),
                durable_request_v2: dh2q.then_some(request_v2),
                durable_reconnect_v2: dh2c.then_some(reconnect_v2),
            };
            assert_eq!(contexts.reconnect(), *expected, "{contexts:?}");
        }
    }
}
