//! The results of hooks, which are programs that the administrator has configured to run on node events. The
//! results do not affect the state machine. They are in the log so that operators can read them on every
//! node.

use std::fmt;
use std::sync::Arc;

use crate::state::NodeId;

/// The result of a hook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookReport {
    /// The node on which the hook ran.
    pub node: NodeId,
    /// The file name of the hook.
    pub program: Arc<str>,
    /// The hook's arguments: the event and its subject.
    pub event: Arc<str>,
    /// Why the hook failed. `None` if it succeeded.
    pub failure: Option<Arc<str>>,
    /// The tail of the hook's output.
    pub output: Arc<str>,
}

impl fmt::Display for HookReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, program, event, failure, output: _ } = self;
        write!(f, "node={node} program={program} event={event}")?;
        failure.as_ref().map_or(Ok(()), |failure| write!(f, " failure={failure}"))
    }
}
