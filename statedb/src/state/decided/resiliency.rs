//! FSCTL_LMR_REQUEST_RESILIENCY: from SMB 2.1 on, a client can ask for an open to outlive its connection,
//! regardless of its oplock or lease (MS-SMB2 3.3.5.15.9).

use crate::state::{Dialect, Durability, DurableFileId, Limits, Millis, Outcome, Owner, Rejection, State};

/// The timeout if the client requests 0. Windows uses the same value (MS-SMB2 appendix A, note on
/// 3.3.5.15.9).
const RESILIENCY_TIMEOUT_DEFAULT: Millis = Millis(120_000);

impl State {
    pub(crate) fn request_resiliency(
        &mut self,
        owner: Owner,
        id: DurableFileId,
        timeout: Millis,
        dialect: Dialect,
    ) -> Result<Outcome, Rejection> {
        self.connected_open(owner, id)?;
        let timeout = granted_timeout(timeout, dialect, &self.limits)?;
        self.edit_open(id, |open| {
            // A persistent open stays persistent. That is the stronger guarantee, because it keeps other
            // clients out while the open is disconnected.
            if open.durability != Durability::Persistent {
                open.durability = Durability::Resilient;
                open.durable_open_timeout = timeout;
            }
        });
        Ok(Outcome::Resilient { timeout })
    }
}

/// `Open.ResiliencyTimeout`. A timeout that is too long is refused, not shortened.
fn granted_timeout(requested: Millis, dialect: Dialect, limits: &Limits) -> Result<Millis, Rejection> {
    if dialect == Dialect::Smb202 {
        return Err(Rejection::ResiliencyNotInDialect);
    }
    let limit = limits.resiliency_timeout_max.min(limits.durable_open_timeout_max);
    match requested {
        Millis(0) => Ok(RESILIENCY_TIMEOUT_DEFAULT.min(limit)),
        requested if requested > limit => Err(Rejection::ResiliencyTooLong { limit }),
        requested => Ok(requested),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// row 2.5.1: SMB 2.0.2 has no resiliency, whatever is requested.
    /// row 2.5.2: a timeout above the limit is refused.
    /// row 2.5.3: any other timeout is granted; 0 means 120 s.
    #[test]
    fn resiliency_is_granted_up_to_its_limit_from_smb_2_1_on() {
        let too_long = Err(Rejection::ResiliencyTooLong { limit: Millis(300_000) });
        for (requested, expected) in [
            (Millis(0), Ok(Millis(120_000))),
            (Millis(1), Ok(Millis(1))),
            (Millis(120_000), Ok(Millis(120_000))),
            (Millis(300_000), Ok(Millis(300_000))),
            (Millis(300_001), too_long.clone()),
            (Millis(u64::from(u32::MAX)), too_long),
        ] {
            for dialect in [Dialect::Smb210, Dialect::Smb300, Dialect::Smb302, Dialect::Smb311] {
                assert_eq!(granted_timeout(requested, dialect, &Limits::DEFAULT), expected, "{requested}");
            }
            assert_eq!(
                granted_timeout(requested, Dialect::Smb202, &Limits::DEFAULT),
                Err(Rejection::ResiliencyNotInDialect),
                "{requested}"
            );
        }
    }

    #[test]
    fn resiliency_is_not_granted_beyond_what_any_open_may_outlive_its_connection_by() {
        let limits = Limits { durable_open_timeout_max: Millis(60_000), ..Limits::DEFAULT };
        for (requested, expected) in [
            (Millis(0), Ok(Millis(60_000))),
            (Millis(60_000), Ok(Millis(60_000))),
            (Millis(60_001), Err(Rejection::ResiliencyTooLong { limit: Millis(60_000) })),
        ] {
            assert_eq!(granted_timeout(requested, Dialect::Smb210, &limits), expected, "{requested}");
        }
    }
}
