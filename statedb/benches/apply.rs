//! How long it takes to apply a durable open, depending on the number of opens.
//!
//! `cargo bench -p holdfast-statedb` measures [`State::apply`](statedb::State::apply) alone. The commands are
//! made before. Afterwards, as many random opens are closed.

use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use population::Population;

mod population;

/// The numbers of existing opens.
const OPENS: [usize; 4] = [1_000, 10_000, 100_000, 1_000_000];

/// How many commands are measured together. Then the changes are dropped.
const BATCH: u64 = 256;

/// The usual length of an image of Samba's.
const IMAGE_LEN: usize = 1200;

fn apply(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply/grant");
    for opens in OPENS {
        let mut population = Population::new(opens, IMAGE_LEN);
        group.bench_function(BenchmarkId::from_parameter(opens), |bencher| {
            bencher.iter_custom(|iterations| apply_opens(&mut population, iterations));
        });
    }
}

/// Applies this many opens, and returns the time that it took.
fn apply_opens(population: &mut Population, iterations: u64) -> Duration {
    let mut taken = Duration::ZERO;
    let mut left = iterations;
    while left > 0 {
        let batch = left.min(BATCH);
        let commands: Vec<_> = (0..batch).map(|_| population.request_open()).collect();
        taken += timed(|| commands.iter().for_each(|command| population.apply(command)));
        population.forget_changes();
        for _ in 0..batch {
            let close = population.request_close();
            population.apply(&close);
        }
        population.forget_changes();
        left -= batch;
    }
    taken
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
fn timed(run: impl FnOnce()) -> Duration {
    let began = Instant::now();
    run();
    began.elapsed()
}

criterion_group!(benches, apply);
criterion_main!(benches);
