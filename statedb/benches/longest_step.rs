//! Measures the worst-case duration of each operation on the replicated state. The cluster has a million
//! opens, and a node that holds a fifth of them dies.
//!
//! Run it with `cargo bench -p statedb --bench longest_step`. A node performs these operations while it holds
//! the state's lock, or on the thread that answers all requests. Everything else has to wait, so the maximum
//! matters rather than the mean.

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::time::{Duration, Instant};

use population::Population;
use statedb::{Command, DurableFileId, Incarnation, Millis, NodeId, State};

#[expect(dead_code, reason = "the other benchmark uses the rest")]
mod population;

/// The number of opens.
const OPENS: usize = 1_000_000;

/// The number of opens on the node that dies.
const DEAD: usize = 200_000;

/// The typical size of an open's image, in bytes.
const IMAGE_LEN: usize = 1200;

/// The number of opens that a node sends in each message when it is asked for a list of opens.
const LISTED: usize = 256;

/// The durations of the steps of one kind.
#[derive(Default)]
struct Steps {
    number: u32,
    longest: Duration,
    sum: Duration,
}

impl Steps {
    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    fn time<T>(&mut self, step: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = step();
        let taken = began.elapsed();
        self.number += 1;
        self.longest = self.longest.max(taken);
        self.sum += taken;
        result
    }

    /// Prints the statistics of the steps timed since the last call, and resets them.
    fn print(&mut self, what: &str) {
        let Self { number, longest, sum } = std::mem::take(self);
        let [longest, sum] = [longest, sum].map(|length| length.as_secs_f64() * 1000.0);
        println!("{what:<52} {number:>9} steps, longest {longest:>8.3} ms, in total {sum:>8.0} ms");
    }
}

/// Adds `number` opens to the state, and records in `steps` how long each one took.
fn open(population: &mut Population, number: usize, steps: &mut Steps) {
    for _ in 0..number {
        let command = population.request_open();
        steps.time(|| population.apply(&command));
        population.forget_changes();
    }
}

fn main() {
    let mut population = Population::empty(OPENS, IMAGE_LEN);
    let mut steps = Steps::default();
    open(&mut population, OPENS - DEAD, &mut steps);
    population.use_node(NodeId(2));
    open(&mut population, DEAD, &mut steps);
    steps.print("a durable open, from none to a million");

    let copy = steps.time(|| population.state.copy_opens());
    steps.print("a copy of all opens");
    steps.time(|| population.state.snapshot());
    steps.print("a copy of the whole state");
    open(&mut population, 1000, &mut steps);
    steps.print("a durable open while that copy exists");

    let ids: Vec<_> = copy.iter().map(|open| open.description.durable_file_id).collect();
    drop(copy);
    for ids in ids.chunks(LISTED) {
        steps.time(|| listed(&population.state, ids));
    }
    steps.print("a part of a listing");

    let declaration = Command::NodeDown { node: NodeId(2), incarnation: Incarnation(1), silence: None };
    steps.time(|| population.apply(&declaration));
    steps.print("the declaration about a node");
    loop {
        let opens = population.state.opens_to_orphan(population.state.limits().opens_per_entry_max as usize);
        if opens.is_empty() {
            break;
        }
        steps.time(|| population.apply(&Command::OrphanOpens { opens }));
        population.forget_changes();
    }
    steps.print("some of its opens become orphans");

    // Advance cluster time by an hour, so that all orphans expire. The following commands keep that time,
    // because it never goes back.
    let now = population.state.now().after(Millis(3_600_000));
    steps.time(|| population.state.apply(population.state.next_log_id(1), now, &Command::ExpireOpens));
    while population.state.next_deadline().is_some() {
        steps.time(|| population.apply(&Command::ExpireOpens));
        population.forget_changes();
    }
    steps.print("some of them expire");
}

/// Clones the opens with these `ids`, as a node does when it is asked to list opens. Returns their number.
fn listed(state: &State, ids: &[DurableFileId]) -> usize {
    let opens: Vec<_> = ids.iter().filter_map(|id| state.open(*id)).cloned().collect();
    opens.len()
}
