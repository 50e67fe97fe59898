//! Analyses the proxy's log to find out where a test's connections went, and whether a failover took place.

use std::fmt;

use crate::proxy::{Event, Fault, Mode};
use harness::smb_client::NtStatus;

/// The events that the proxy logged during one test. They show to which nodes the client was connected.
#[derive(Clone, Debug, Default)]
pub struct Path(pub Vec<Event>);

/// A connection that was routed to one node while another node was serving the share, together with the
/// result of its tree connect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreeConnectBeside {
    /// The number of the connection that carried the request.
    pub connection: usize,
    /// The node that got the request.
    pub backend: usize,
    /// The status with which the node responded to the tree connect, or `None` if it did not respond.
    pub status: Option<NtStatus>,
    /// Whether the node closed or reset the connection before the client closed it.
    pub is_closed_by_node: bool,
}

/// A connection that has been routed to a node and has not ended yet.
struct OpenConnection {
    number: usize,
    backend: usize,
    /// Whether a tree connect has succeeded on this connection.
    is_served: bool,
}

impl Path {
    /// Whether the log shows the failover that `mode` is meant to cause. If the failover did not take place,
    /// a passed test proves nothing.
    pub fn shows(&self, mode: Mode) -> bool {
        let first = self.routes().next().map(|(_, backend)| backend);
        match mode {
            Mode::Pin => true,
            // Some connection must have gone to a different node than the first connection did.
            Mode::RoundRobin | Mode::Switch | Mode::KillSplit => {
                self.routes().any(|(_, backend)| Some(backend) != first)
            }
            // The client must have reconnected after the fault. If the node was killed or cut off, the client
            // must have reached another node. If only an `smbd` child was killed, it must have reached the
            // same node again.
            Mode::Kill | Mode::Partition => self.after_faults().any(|(failed, next)| failed != next),
            Mode::KillChild => self.after_faults().any(|(failed, next)| failed == next),
        }
    }

    /// How often the client reconnected after a fault.
    pub fn returns(&self) -> usize {
        self.after_faults().count()
    }

    /// Returns the error message if the proxy failed to inject a fault.
    pub fn failed_fault(&self) -> Option<&str> {
        self.0.iter().find_map(|event| match event {
            Event::HarmFailed { problem, .. } => Some(problem.as_str()),
            _ => None,
        })
    }

    /// Finds every connection that was routed to one node while another node was still serving the share to a
    /// client. Each entry also holds the status of that connection's tree connect.
    pub fn tree_connects_beside(&self) -> Vec<TreeConnectBeside> {
        let mut found: Vec<TreeConnectBeside> = Vec::new();
        let mut open: Vec<OpenConnection> = Vec::new();
        for event in &self.0 {
            match *event {
                Event::Routed { connection, backend } => {
                    if open.iter().any(|other| other.is_served && other.backend != backend) {
                        found.push(TreeConnectBeside {
                            connection,
                            backend,
                            status: None,
                            is_closed_by_node: false,
                        });
                    }
                    open.push(OpenConnection { number: connection, backend, is_served: false });
                }
                Event::TreeConnect { connection, status } => {
                    let beside = found.iter_mut().find(|beside| beside.connection == connection);
                    beside.into_iter().for_each(|beside| beside.status = beside.status.or(Some(status)));
                    let granted = open.iter_mut().filter(|routed| routed.number == connection);
                    granted.for_each(|routed| routed.is_served |= status == NtStatus::SUCCESS);
                }
                Event::ClosedByNode { connection } => {
                    let beside = found.iter_mut().find(|beside| beside.connection == connection);
                    beside.into_iter().for_each(|beside| beside.is_closed_by_node = true);
                }
                Event::ClosedByClient { connection } => open.retain(|routed| routed.number != connection),
                Event::Fault { backend, fault: Fault::Kill } => {
                    open.retain(|routed| routed.backend != backend)
                }
                Event::Fault { .. } | Event::Refused { .. } | Event::HarmFailed { .. } => {}
            }
        }
        found
    }

    /// Returns one pair for each routed connection, in order. The pair holds the connection's number and the
    /// node to which it was routed.
    fn routes(&self) -> impl Iterator<Item = (usize, usize)> {
        self.0.iter().filter_map(|event| match *event {
            Event::Routed { connection, backend } => Some((connection, backend)),
            _ => None,
        })
    }

    /// Returns one pair for each fault that was followed by a reconnect. The pair holds the node that failed
    /// and the node to which the client reconnected.
    fn after_faults(&self) -> impl Iterator<Item = (usize, usize)> {
        let mut failed = None;
        self.0.iter().filter_map(move |event| match *event {
            Event::Fault { backend, .. } => {
                failed = Some(backend);
                None
            }
            Event::Routed { backend, .. } => failed.take().map(|failed| (failed, backend)),
            _ => None,
        })
    }
}

/// Summarises the log by listing, in order, the node to which each connection was routed. `†` marks a fault,
/// and `-` marks a refused connection.
impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut words: Vec<(String, usize)> = Vec::new();
        for event in &self.0 {
            let word = match event {
                Event::Routed { backend, .. } => backend.to_string(),
                Event::Refused { .. } => "-".to_owned(),
                Event::Fault { .. } => "†".to_owned(),
                _ => continue,
            };
            match words.last_mut() {
                Some((last, count)) if *last == word => *count += 1,
                _ => words.push((word, 1)),
            }
        }
        for (index, (word, count)) in words.iter().enumerate() {
            let space = if index == 0 { "" } else { " " };
            write!(f, "{space}{word}")?;
            if *count > 1 {
                write!(f, "×{count}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routed(connection: usize, backend: usize) -> Event {
        Event::Routed { connection, backend }
    }

    fn tree_connect(connection: usize, status: NtStatus) -> Event {
        Event::TreeConnect { connection, status }
    }

    fn closed(connection: usize) -> Event {
        Event::ClosedByClient { connection }
    }

    fn killed(backend: usize) -> Event {
        Event::Fault { backend, fault: Fault::Kill }
    }

    #[test]
    fn a_kill_counts_only_if_the_client_comes_back_elsewhere() {
        let cases = [
            (vec![routed(1, 0)], false, "0"),
            (vec![routed(1, 0), closed(1), killed(0)], false, "0 †"),
            (vec![routed(1, 0), closed(1), killed(0), routed(2, 1), routed(3, 1)], true, "0 † 1×2"),
            (vec![routed(1, 0), closed(1), killed(0), routed(2, 0)], false, "0 † 0"),
            (vec![routed(1, 0), routed(2, 0)], false, "0×2"),
        ];
        for (events, shows, short) in cases {
            let path = Path(events);
            assert_eq!((path.shows(Mode::Kill), path.to_string().as_str()), (shows, short));
        }
    }

    #[test]
    fn tree_connects_overlap_only_while_the_first_connection_is_open() {
        let refused = NtStatus::SHARE_UNAVAILABLE;
        let path = Path(vec![
            routed(1, 0),
            tree_connect(1, NtStatus::SUCCESS),
            routed(2, 1),
            tree_connect(2, refused),
            routed(3, 0),
            tree_connect(3, NtStatus::SUCCESS),
            closed(1),
            routed(4, 2),
            Event::ClosedByNode { connection: 4 },
            closed(3),
            routed(5, 1),
            tree_connect(5, NtStatus::SUCCESS),
        ]);
        let expected = [
            TreeConnectBeside { connection: 2, backend: 1, status: Some(refused), is_closed_by_node: false },
            TreeConnectBeside { connection: 4, backend: 2, status: None, is_closed_by_node: true },
        ];
        assert_eq!(path.tree_connects_beside(), expected);
    }
}
