//! The results as text and as JSON.

use std::{fmt, time::Duration};

use serde_json::{Value, json};

use super::Options;
use crate::quantiles::{quantiles, quantiles_json};
use harness::workload::ReclaimError;

/// The result of one client's attempt to reconnect. All times are counted from the moment at which the
/// client's node was killed.
#[derive(Clone, Debug, Default)]
pub struct Reconnect {
    /// Number of the client's files.
    pub opens: usize,
    /// The time at which the client's session setup on the new node succeeded.
    pub logged_in: Option<Duration>,
    /// The time at which the client's tree connect succeeded.
    pub connected: Option<Duration>,
    /// The time at which the client finished reclaiming its files. `None` if it gave up.
    pub back: Option<Duration>,
    /// An error for each open that the client could not reclaim, or that came back changed.
    pub lost: Vec<ReclaimError>,
    /// How often the client lost its new connection while it was reconnecting.
    pub cut_off: usize,
    /// The error of the client's last failed attempt.
    pub last_problem: Option<String>,
}

/// The death of one node, and how its clients reconnected.
#[derive(Clone, Debug)]
pub struct NodeDeath {
    /// Whether the killed node was the Raft leader. `None` without Holdfast.
    pub leads: Option<bool>,
    /// The time from killing the node until the cluster declared it down. Zero without Holdfast.
    pub down_after: Duration,
    /// The number of clients that lost their connections before the node was killed.
    pub cut_off_before: usize,
    /// The number of clients that lost their new connections after they had reclaimed their files.
    pub cut_off_after: usize,
    /// The surviving nodes that lost their service leases or stopped serving their clients.
    pub leases_lost: Vec<usize>,
    /// How each client reconnected.
    pub reconnects: Vec<Reconnect>,
    /// The processor time that three groups of processes used during the reconnects. The groups are, in this
    /// order: the clients, the `smbd` to which they reconnected, and the surviving sidecars.
    pub worked: [Duration; 3],
}

impl NodeDeath {
    /// Returns how often a client lost its connection to a node that had not been killed.
    pub fn cut_off(&self) -> usize {
        let again: usize = self.reconnects.iter().map(|client| client.cut_off).sum();
        self.cut_off_before + self.cut_off_after + again
    }

    /// The number of opens that were lost or came back changed, including all opens of clients that gave up.
    pub fn lost(&self) -> usize {
        let of_client =
            |client: &Reconnect| if client.back.is_some() { client.lost.len() } else { client.opens };
        self.reconnects.iter().map(of_client).sum()
    }

    /// Returns the number of clients that gave up trying to reconnect.
    pub fn away(&self) -> usize {
        self.reconnects.iter().filter(|client| client.back.is_none()).count()
    }

    /// Whether all clients got all their opens back, and no surviving node lost a connection or its service
    /// lease.
    pub fn all_kept(&self) -> bool {
        self.cut_off() == 0 && self.lost() == 0 && self.away() == 0 && self.leases_lost.is_empty()
    }

    /// The phases of a reconnect, each with the times at which the clients completed it.
    fn times(&self) -> [(&'static str, Vec<Duration>); 3] {
        let times = |of_client: fn(&Reconnect) -> Option<Duration>| {
            self.reconnects.iter().filter_map(of_client).collect()
        };
        [
            ("logged in", times(|client| client.logged_in)),
            ("let into the share", times(|client| client.connected)),
            ("all files back", times(|client| client.back)),
        ]
    }
}

/// The results of a run with many clients.
#[derive(Clone, Debug)]
pub struct Report {
    /// Number of clients.
    pub clients: usize,
    /// The total number of files that the clients have open.
    pub opens: usize,
    /// The version of `smbd`.
    pub samba: Option<String>,
    /// One result for each time that a node was killed.
    pub deaths: Vec<NodeDeath>,
}

/// The processes whose processor time is reported.
const WORKERS: [&str; 3] = ["clients", "smbd", "sidecars"];

impl Report {
    pub(super) fn new(options: &Options, samba: Option<String>) -> Self {
        let Options { clients, opens_each, .. } = *options;
        Self { clients, opens: clients * opens_each, samba, deaths: Vec::new() }
    }

    /// Whether every open was kept.
    pub fn all_kept(&self) -> bool {
        self.deaths.iter().all(NodeDeath::all_kept)
    }

    /// For each killed node, returns how long the median client and the slowest client needed to reclaim all
    /// their files. Both times are in milliseconds, counted from the moment at which the node was declared
    /// down.
    pub fn back_ms(&self) -> impl Iterator<Item = [f64; 2]> {
        self.deaths.iter().filter_map(|death| {
            let [.., (_, back)] = death.times();
            let down_ms = death.down_after.as_secs_f64() * 1000.0;
            quantiles(&back).map(|[p50, _, max]| [p50 - down_ms, max - down_ms])
        })
    }

    /// The report as JSON.
    pub fn json(&self) -> Value {
        let deaths = self.deaths.iter().map(|death| {
            let times: serde_json::Map<_, _> = death
                .times()
                .map(|(what, times)| (what.replace(' ', "_"), quantiles_json(&times)))
                .into_iter()
                .collect();
            let worked: serde_json::Map<_, _> = WORKERS
                .into_iter()
                .zip(death.worked)
                .map(|(worker, time)| (worker.to_owned(), json!(time.as_secs_f64())))
                .collect();
            json!({
                "of_the_leader": death.leads,
                "ms_to_declaration": death.down_after.as_millis(),
                "clients_away": death.away(),
                "opens_lost": death.lost(),
                "leases_lost": death.leases_lost,
                "connections_lost_at_living_nodes": death.cut_off(),
                "ms_from_signal": times,
                "processor_seconds": worked,
            })
        });
        json!({
            "smbd": self.samba,
            "clients": self.clients,
            "opens_held": self.opens,
            "deaths": deaths.collect::<Vec<_>>(),
        })
    }
}

impl fmt::Display for NodeDeath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.leads {
            Some(true) => "the leader died with",
            Some(false) => "a follower died with",
            None => "smbd lost the connections of",
        };
        writeln!(f, "{what} {} clients", self.reconnects.len())?;
        if self.leads.is_some() {
            writeln!(f, "    it was declared down after {} ms", self.down_after.as_millis())?;
        }
        writeln!(f, "    {:<42} {:>8} {:>8} {:>8}", "ms after that", "p50", "p99", "max")?;
        for (what, times) in self.times() {
            if let Some([p50, p99, max]) = quantiles(&times) {
                writeln!(f, "    {what:<42} {p50:>8.0} {p99:>8.0} {max:>8.0}")?;
            }
        }
        for (what, count) in [
            ("files not reclaimed", self.lost()),
            ("clients that gave up", self.away()),
            ("other nodes that lost their leases", self.leases_lost.len()),
            ("connections lost at living nodes", self.cut_off()),
        ] {
            writeln!(f, "    {what:<42} {count:>8}")?;
        }
        let worked = WORKERS.iter().zip(self.worked);
        let worked: Vec<_> =
            worked.map(|(worker, time)| format!("{worker} {:.1} s", time.as_secs_f64())).collect();
        writeln!(f, "    processor time: {}", worked.join(", "))?;
        let broken = self.reconnects.iter().flat_map(|client| &client.lost).map(|broken| &broken.what);
        let problems = self.reconnects.iter().filter_map(|client| client.last_problem.as_ref());
        for problem in broken.chain(problems).take(5) {
            writeln!(f, "    for example: {problem}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let samba = self.samba.as_deref().unwrap_or("of unknown version");
        writeln!(f, "{} clients hold {} files, smbd {samba}.", self.clients, self.opens)?;
        self.deaths.iter().try_for_each(|death| write!(f, "\n{death}"))
    }
}
