//! Advances simulated time. The design follows turmoil, and adds pauses and clock drift.
//!
//! Each process has its own tokio runtime, with a paused clock that jumps from timer to timer. In
//! each step, the network delivers the segments that are due, and then each process gets a turn in
//! which it runs until the end of the step. Killing a process drops its runtime, pausing it skips
//! its turns, and clock drift makes its turns longer or shorter.
//!
//! A step lasts 1 ms while segments are arriving, and gets longer while the network is idle. Timers
//! stay exact. The only effect of a long step is that a segment sent during it is delayed until the
//! step ends, like queueing delay in a real network.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::panic::{self, AssertUnwindSafe};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once};
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio::time::{Instant, advance, sleep_until};
use tracing_subscriber::EnvFilter;

use super::activity::Step;
use super::disk::Drive;
use super::machine::{Hardware, Machine, Process};
use super::network::{LinkState, NameServers, Network, Route};
use super::trace::Trace;
use super::{Random, lock};

pub const STEP_MS_MAX: u64 = 8;
/// A test that runs for longer than this in simulated time is considered stuck.
const RUN_MS_MAX: u64 = 3_660_000;
/// A process that is polled this often in one turn is busy-looping, which would stop time.
const POLLS_MAX: u64 = 20_000;

type Check = Box<dyn FnMut(&Step) -> Result<(), String> + Send>;

/// A simulation, as its test sees it. Clones share it.
#[derive(Clone)]
pub struct Simulation(Arc<Shared>);

struct Shared {
    network: Arc<Mutex<Network>>,
    /// The first machine runs the test itself.
    machines: Mutex<Vec<Machine>>,
    checks: Mutex<Vec<Check>>,
    random: Mutex<Random>,
    trace: Trace,
}

/// The result of a simulation.
pub struct Ending<T> {
    /// The test's result, or the first check that has failed, or the first panic.
    pub result: Result<T, String>,
    pub simulated: Duration,
    pub trace: Vec<String>,
    /// A digest of all bytes that were sent or written, and of their times.
    pub digest: u64,
}

impl Simulation {
    /// Adds a machine without a process.
    pub fn add_machine(&self, name: &str) -> Machine {
        let mut machines = lock(&self.0.machines);
        let Shared { network, trace, .. } = &*self.0;
        let ip = Ipv4Addr::new(127, 0, 1, machines.len() as u8).into();
        let machine = Machine(Arc::new(Hardware {
            name: name.into(),
            ip,
            network: network.clone(),
            drive: Arc::new(Drive::new(ip, self.fork().random(), trace.clone())),
            clock: Mutex::default(),
            status: Mutex::default(),
            random: self.fork().into(),
            trace: trace.clone(),
            has_real_sockets: false.into(),
        }));
        // Treat a machine that is added later as if it had booted at the start of the run.
        let now_ms = machines.first().map_or(0, |first| lock(&first.0.clock).true_ms);
        lock(&machine.0.clock).boot_us = now_ms * 1_000;
        lock(&machine.0.clock).true_ms = now_ms;
        lock(network).hosts.insert(machine.host_name(), machine.ip());
        machines.push(machine.clone());
        machine
    }

    /// Returns a new random number generator that is derived from the seed.
    pub fn fork(&self) -> Random {
        Random::seed_from_u64(lock(&self.0.random).random())
    }

    /// Runs a check after every step. The first failure ends the simulation.
    pub fn always(&self, check: impl FnMut(&Step) -> Result<(), String> + Send + 'static) {
        lock(&self.0.checks).push(Box::new(check));
    }

    /// Sets the maximum latency of a segment. The minimum is 1 ms.
    pub fn set_latency(&self, ms_max: u64) {
        self.change_network().latency_ms_max = ms_max;
    }

    /// Sets the health of links, each from one machine to another.
    pub fn set_links(&self, links: impl IntoIterator<Item = ((IpAddr, IpAddr), LinkState)>) {
        self.change_network().links.extend(links);
    }

    /// Changes the route from one machine to another.
    pub fn change_route(&self, from: &Machine, to: &Machine, change: impl FnOnce(&mut Route)) {
        change(self.change_network().routes.entry((from.ip(), to.ip())).or_default());
    }

    /// Sets the state of all machines' name servers.
    pub fn set_name_servers(&self, state: NameServers) {
        self.change_network().name_servers = state;
    }

    /// Breaks a machine's own ends of its connections to another machine.
    pub fn disconnect(&self, machine: &Machine, from: &Machine) {
        lock(&self.0.network).disconnect(machine.ip(), from.ip());
    }

    pub fn note(&self, text: &str) {
        self.0.trace.note("test", text);
    }

    fn change_network(&self) -> MutexGuard<'_, Network> {
        self.0.trace.mark_change();
        lock(&self.0.network)
    }
}

/// Runs a test on its own machine, whose clock shows the true time. The seed determines the run.
pub fn simulate<T>(seed: u64, test: impl AsyncFnOnce(Simulation, Process) -> T) -> Ending<T> {
    let trace = Trace::default();
    let mut random = Random::seed_from_u64(seed);
    let network = Arc::new(Mutex::new(Network::new(random.random(), trace.clone())));
    let simulation = Simulation(Arc::new(Shared {
        network,
        machines: Default::default(),
        checks: Default::default(),
        random: random.into(),
        trace: trace.clone(),
    }));
    let filter = EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| EnvFilter::new("info,openraft=off,audit=off"));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .without_time()
        .with_ansi(false)
        .with_target(false);
    let lines = trace.clone();
    let _log = tracing::subscriber::set_default(log.with_writer(move || lines.clone()).finish());

    let mut stepper =
        Stepper { simulation: simulation.clone(), now_ms: 0, running: BTreeMap::new() };
    let result = catch_first_panic(|| stepper.run(test)).flatten();
    let (trace, digest) = trace.finish();
    // Break the reference cycles from the checks and machines back to the simulation.
    drop((
        std::mem::take(&mut *lock(&simulation.0.checks)),
        std::mem::take(&mut *lock(&simulation.0.machines)),
    ));
    Ending { result, simulated: Duration::from_millis(stepper.now_ms), trace, digest }
}

struct Stepper {
    simulation: Simulation,
    now_ms: u64,
    /// The processes, by the index of their machine.
    running: BTreeMap<usize, RunningProcess>,
}

struct RunningProcess {
    process: Process,
    runtime: Runtime,
    /// An instant of the runtime's clock, and the milliseconds since boot at that instant.
    began: (Instant, u64),
    polls: Arc<AtomicU64>,
}

impl Stepper {
    fn run<T>(&mut self, test: impl AsyncFnOnce(Simulation, Process) -> T) -> Result<T, String> {
        let simulation = self.simulation.clone();
        let own = self.simulation.add_machine("test");
        let own_process = RunningProcess::new(&own, own.new_process());
        let mut test = pin!(test(simulation.clone(), own_process.process.clone()));
        let mut step_ms = 1;
        while self.now_ms < RUN_MS_MAX {
            simulation.0.trace.begin_turn(self.now_ms, &own.0.name);
            step_ms = self.deliver(step_ms);
            if let Some(result) = own_process.take_turn(&own, step_ms, test.as_mut()) {
                return Ok(result);
            }
            let machines = lock(&simulation.0.machines).clone();
            let mut active = Vec::new();
            for (place, machine) in machines.iter().enumerate().skip(1) {
                simulation.0.trace.begin_turn(self.now_ms, &machine.0.name);
                if self.give_turn(place, machine, step_ms) {
                    active.push(machine.ip());
                }
            }
            for machine in &machines {
                let end_us = end_of_step(machine, step_ms);
                let mut clock = lock(&machine.0.clock);
                clock.boot_us = end_us;
                clock.true_ms = self.now_ms + step_ms;
            }
            self.now_ms += step_ms;
            FIRST_PANIC.take().map_or(Ok(()), Err)?;
            let step = Step { end_ms: self.now_ms, active, ..simulation.0.trace.take_step() };
            lock(&simulation.0.checks).iter_mut().try_for_each(|check| check(&step))?;
        }
        Err("the test has not ended after an hour".to_owned())
    }

    /// Delivers what is due, and returns the length of the next step.
    fn deliver(&self, last_step_ms: u64) -> u64 {
        let mut network = lock(&self.simulation.0.network);
        let next_ms = network.deliver(self.now_ms).unwrap_or(u64::MAX);
        let longest = if std::mem::take(&mut network.was_busy) {
            1
        } else {
            (2 * last_step_ms).min(STEP_MS_MAX)
        };
        let step_ms = longest.min(next_ms - self.now_ms);
        network.send_at(self.now_ms + step_ms - 1);
        step_ms
    }

    /// Returns whether any task of the machine has run.
    fn give_turn(&mut self, place: usize, machine: &Machine, step_ms: u64) -> bool {
        if self
            .running
            .get(&place)
            .is_some_and(|running| !running.process.is_alive.load(Ordering::Relaxed))
        {
            self.running.remove(&place);
        }
        let starting = lock(&machine.0.status).starting.take();
        if let Some((program, process)) = starting
            && machine.is_alive()
        {
            let running = RunningProcess::new(machine, process.clone());
            running.runtime.spawn(async move { process.exit(&program(process.clone()).await) });
            self.running.insert(place, running);
        }
        let Some(running) = self.running.get(&place) else { return false };
        if !machine.is_running() {
            return false;
        }
        running.take_turn(machine, step_ms, std::future::pending::<()>());
        running.polls.load(Ordering::Relaxed) > 0
    }
}

/// Returns a machine's time since boot at the end of the step, in microseconds.
fn end_of_step(machine: &Machine, step_ms: u64) -> u64 {
    let clock = lock(&machine.0.clock);
    (clock.boot_us + step_ms * 1_000)
        .saturating_add_signed(step_ms as i64 * clock.drift_ppm / 1_000)
}

impl RunningProcess {
    fn new(machine: &Machine, process: Process) -> Self {
        let polls = Arc::new(AtomicU64::new(0));
        let seed = lock(&machine.0.random).random::<u64>();
        let counted = polls.clone();
        let name = machine.0.name.clone();
        let mut builder = Builder::new_current_thread();
        if machine.0.has_real_sockets.load(Ordering::Relaxed) {
            builder.enable_io();
        }
        let runtime = builder
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&seed.to_le_bytes()))
            .on_before_task_poll(move |task| {
                let polls = counted.fetch_add(1, Ordering::Relaxed);
                assert!(
                    polls < POLLS_MAX,
                    "{name} is busy-looping: see the task from {}",
                    task.spawned_at()
                );
            })
            .build()
            .unwrap();
        let began =
            (runtime.block_on(async { Instant::now() }), lock(&machine.0.clock).boot_us / 1_000);
        Self { process, runtime, began, polls }
    }

    /// Runs the tasks until the end of the step, or until `main` has its result.
    fn take_turn<T>(
        &self,
        machine: &Machine,
        step_ms: u64,
        main: impl Future<Output = T>,
    ) -> Option<T> {
        let instant =
            |boot_us: u64| self.began.0 + Duration::from_millis(boot_us / 1_000 - self.began.1);
        let end = instant(end_of_step(machine, step_ms));
        let begin = instant(lock(&machine.0.clock).boot_us);
        lock(&machine.0.clock).turn_began = Some(begin);
        self.polls.store(0, Ordering::Relaxed);
        let result = self.runtime.block_on(async {
            // The process was paused, so its clock has to catch up.
            if Instant::now() < begin {
                advance(begin - Instant::now()).await;
            }
            tokio::select! {
                biased;
                result = main => Some(result),
                () = sleep_until(end) => None,
            }
        });
        lock(&machine.0.clock).turn_began = None;
        result
    }
}

thread_local! {
    /// The first panic in this thread's simulation. A runtime keeps running after a task panics.
    /// tokio's option to shut down instead is unusable, because it aborts the process if a task
    /// holds a `JoinSet`.
    static FIRST_PANIC: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns the first panic as an error, whether a runtime has caught it or not.
fn catch_first_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            FIRST_PANIC.set(FIRST_PANIC.take().or_else(|| Some(panic.to_string())));
            usual(panic);
        }));
    });
    FIRST_PANIC.set(None);
    let result = panic::catch_unwind(AssertUnwindSafe(work));
    match FIRST_PANIC.take() {
        Some(panic) => Err(panic),
        None => result.map_err(|_| "the simulation has panicked".to_owned()),
    }
}
