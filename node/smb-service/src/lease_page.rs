//! Publishes the service lease in the page that the sidecar shares with the shim.

use std::time::Duration;

use cluster::service_lease::{LeaseInstant, LeasePage, PublishedLease, Waiting};
use shim_protocol::{BoundService, LeaseWriter};
use statedb::{Incarnation, Instance};

/// Adapts the shim's page to [`LeasePage`], so that the cluster layer need not know the page's layout.
#[derive(Debug)]
pub struct ShimPage(pub LeaseWriter);

impl LeasePage for ShimPage {
    fn bind(&self, instance: Instance, lease: PublishedLease) {
        let service = BoundService {
            instance: instance.0,
            incarnation: lease.incarnation.0,
            main_process: lease.main_process,
            main_process_started_at: lease.main_process_started_at,
        };
        self.0.bind(&service, lease.until.as_ns());
    }

    fn unbind(&self) {
        self.0.unbind();
    }

    fn extend(&self, until: LeaseInstant) {
        self.0.extend(until.as_ns());
    }

    fn current(&self) -> Option<PublishedLease> {
        self.0.current().map(|lease| PublishedLease {
            incarnation: Incarnation(lease.incarnation),
            main_process: lease.main_process,
            main_process_started_at: lease.main_process_started_at,
            until: LeaseInstant::from_ns(lease.deadline_ns),
        })
    }

    fn waiting(&self) -> Waiting {
        let shim_protocol::Waiting { lease_ns, max_ns, .. } = self.0.waiting();
        Waiting { max: Duration::from_nanos(max_ns), ends_within: Duration::from_nanos(lease_ns) }
    }

    fn count_self_fence(&self) {
        self.0.count_fence();
    }

    fn self_fences(&self) -> u64 {
        self.0.times_fenced()
    }
}

#[cfg(test)]
mod tests {
    use cluster::service_lease::ServiceLease;
    use statedb::{NodeId, Owner};

    use super::*;

    const OWNER: Owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };

    fn until(lease: &ServiceLease) -> Option<LeaseInstant> {
        *lease.until().borrow()
    }

    /// Creates a lease that lasts a minute, and publishes it in a new shared page.
    fn shown_in_a_page(dir: &std::path::Path) -> (shim_protocol::PageWriter, ServiceLease) {
        shim_protocol::make_private_dir(dir).expect("a private directory");
        let limits = shim_protocol::Limits { fence_tick_ns: 1, opens_max: 0 };
        let page =
            shim_protocol::PageWriter::open(&dir.join(shim_protocol::PAGE_FILE), limits).expect("a page");
        let lease = ServiceLease::default();
        lease.begin(OWNER);
        lease.show_in(ShimPage(page.lease()));
        lease.extend(OWNER, LeaseInstant::now(), Duration::ZERO, Duration::from_secs(60));
        lease.bind(OWNER, Instance([7; 16]), std::process::id());
        (page, lease)
    }

    #[test]
    fn a_restart_continues_the_lease_of_a_running_service() {
        let dir = tempfile::tempdir().expect("a directory");
        let (_page, before) = shown_in_a_page(dir.path());
        let path = dir.path().join(shim_protocol::PAGE_FILE);
        let reopen = || LeaseWriter::open(&path).expect("the page can be read").map(ShimPage);
        let after = ServiceLease::default();
        let resumed = after.resume(&path, reopen(), OWNER.node);
        assert_eq!(resumed, Some((OWNER, std::process::id())));
        assert_eq!((*after.owner().borrow(), until(&after)), (Some(OWNER), until(&before)));
        // Registering the same incarnation again must not interrupt its lease.
        after.begin(OWNER);
        assert_eq!(until(&after), until(&before));

        // Simulate an exited main process by binding the lease to pid 0, which no process has.
        before.bind(OWNER, Instance([7; 16]), 0);
        let after = ServiceLease::default();
        assert_eq!(after.resume(&path, reopen(), OWNER.node), None);
        assert_eq!(*after.owner().borrow(), None, "its service has ended");
    }

    #[test]
    fn a_self_fence_clears_the_page() {
        let dir = tempfile::tempdir().expect("a directory");
        let (page, lease) = shown_in_a_page(dir.path());
        assert!(page.lease().current().is_some());
        lease.self_fence(OWNER);
        assert_eq!(page.lease().current(), None);
    }
}
