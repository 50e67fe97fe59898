//! A clustered application restarts, and its new instance takes over the files of the earlier one (MS-SMB2
//! 3.3.5.9.13).
//!
//! The earlier instance may be partitioned and still running. Its opens are closed without asking its client.
//! Versions prevent an older instance from taking over the files of a newer one.

use crate::state::{
    AppInstance, CloseReason, Create, CreateGuid, Dialect, Open, OpenDescription, Rejection, State,
};

impl State {
    /// Closes the opens that an earlier instance of the application has of the file, on any node, connected
    /// or not. Not called for reconnects, which ignore the application instance.
    pub(crate) fn close_earlier_app_instances(&mut self, create: &Create) -> Result<(), Rejection> {
        let Some(instance) = create.app_instance else { return Ok(()) };
        let mut to_close = Vec::new();
        for open in self.opens.of_app_instance(instance.id).filter(|open| is_affected(open, create)) {
            check_is_later(&open.description, create, instance)?;
            if may_close(&open.description, create) {
                to_close.push(open.description.durable_file_id);
            }
        }
        for id in to_close {
            self.close_open(id, Some(CloseReason::AppInstanceReplaced));
        }
        Ok(())
    }
}

/// Whether the open has the same share and path, and belongs to another client: the application has moved.
fn is_affected(open: &Open, create: &Create) -> bool {
    let open = &open.description;
    open.share == create.share.name
        && open.path == create.path
        && open.client_guid != create.client.client_guid
}

/// Refuses an instance whose version is not greater than that of the open.
fn check_is_later(open: &OpenDescription, create: &Create, instance: AppInstance) -> Result<(), Rejection> {
    let version_there = open.app_instance.and_then(|there| there.version);
    if create.client.dialect < Dialect::Smb311 || version_there.is_none() {
        return Ok(());
    }
    // `None` is less than any version.
    if instance.version > version_there {
        return Ok(());
    }
    Err(Rejection::AppInstanceNotLater(open.durable_file_id))
}

/// Whether the new instance may close the open. Normally its user needs read access. No access is needed for
/// an open without a CreateGuid on a share that is not continuously available.
fn may_close(open: &OpenDescription, create: &Create) -> bool {
    create.client.may_read
        || (open.create_guid == CreateGuid::default() && !create.share.continuously_available)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{CREATE_GUID, ID, SESSION, connected, create_with, dh2q, disconnected};
    use crate::state::{AppInstanceVersion, ClientGuid, CreateContexts, Durability, Oplock, ShareName};

    const OTHER_CLIENT: ClientGuid = ClientGuid([2; 16]);

    fn instance(version: Option<(u64, u64)>) -> AppInstance {
        let version = version.map(|(high, low)| AppInstanceVersion { high, low });
        AppInstance { id: [9; 16], version }
    }

    /// row 8.2: same share and path, other client.
    /// row 8.5: whether the open is connected or not.
    #[test]
    fn opens_of_another_client_with_the_same_path_are_affected() {
        let lost = disconnected(Oplock::Batch, Durability::DurableV2);
        let live = connected(Oplock::Batch, Durability::DurableV2, SESSION);
        for open in [lost, live] {
            let mut create = create_with(Oplock::Batch, dh2q(0, false));
            assert!(!is_affected(&open, &create), "the client's own");
            create.client.client_guid = OTHER_CLIENT;
            assert!(is_affected(&open, &create));
            let elsewhere = Create { path: "other.txt".into(), ..create.clone() };
            assert!(!is_affected(&open, &elsewhere), "another path");
            create.share.name = ShareName::new("scratch");
            assert!(!is_affected(&open, &create), "another share");
        }
    }

    /// Every dialect, with versions on both sides.
    ///
    /// row 8.3: with 3.1.1 and a version in the open, only a greater version may take over.
    #[test]
    fn only_a_greater_version_replaces_an_app_instance() {
        let (not_later, later) = (false, true);
        for (there, comes, expected) in [
            (None, None, later),
            (None, Some((0, 0)), later),
            (Some((0, 0)), None, not_later),
            (Some((0, 0)), Some((0, 0)), not_later),
            (Some((1, 5)), Some((1, 4)), not_later),
            (Some((1, 5)), Some((1, 5)), not_later),
            (Some((1, 5)), Some((1, 6)), later),
            (Some((1, 5)), Some((2, 0)), later),
            (Some((1, 5)), Some((0, 9)), not_later),
        ] {
            let mut open = disconnected(Oplock::Batch, Durability::DurableV2).description;
            open.app_instance = Some(instance(there));
            for dialect in [Dialect::Smb300, Dialect::Smb302, Dialect::Smb311] {
                let mut create = create_with(Oplock::Batch, CreateContexts::default());
                create.client.dialect = dialect;
                let expected = if expected || dialect != Dialect::Smb311 {
                    Ok(())
                } else {
                    Err(Rejection::AppInstanceNotLater(ID))
                };
                let checked = check_is_later(&open, &create, instance(comes));
                assert_eq!(checked, expected, "{dialect}: {there:?}, then {comes:?}");
            }
        }
    }

    /// row 8.4: a user with read access may take over the file.
    /// row 8.6: a user without it may not.
    /// row 8.8: except from an open without CreateGuid, on a share that is not continuously available.
    #[test]
    fn a_user_without_read_access_takes_over_only_unprotected_opens() {
        for (may_read, create_guid, continuously_available, expected) in [
            (true, CREATE_GUID, true, true),
            (true, CREATE_GUID, false, true),
            (true, CreateGuid::default(), true, true),
            (true, CreateGuid::default(), false, true),
            (false, CREATE_GUID, true, false),
            (false, CREATE_GUID, false, false),
            (false, CreateGuid::default(), true, false),
            (false, CreateGuid::default(), false, true),
        ] {
            let mut open = disconnected(Oplock::Batch, Durability::DurableV2).description;
            open.create_guid = create_guid;
            let mut create = create_with(Oplock::Batch, CreateContexts::default());
            create.client.may_read = may_read;
            create.share.continuously_available = continuously_available;
            assert_eq!(
                may_close(&open, &create),
                expected,
                "may_read={may_read} create_guid={create_guid} continuously_available={continuously_available}"
            );
        }
    }
}
